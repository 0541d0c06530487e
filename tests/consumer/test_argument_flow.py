"""The reading of compiled code, whose instructions differ in each version of Python."""

import textwrap

import pytest

from saferetry._compat.kafka.argument_flow import ARGUMENT, ITEM, flow_of


def flow(parameters, body, prefix=""):
    source = f"def outer(inner):\n {prefix}def wrapper({parameters}):\n"
    source += f"{textwrap.indent(body, '  ')}\n return wrapper"
    namespace = {}
    exec(source, namespace)
    return flow_of(namespace["outer"](None).__code__)


@pytest.mark.parametrize("prefix", ["", "async "])
@pytest.mark.parametrize(
    ("parameters", "body", "is_unchanged"),
    [
        ("x", "return inner(x)", True),
        ("x", "log(x.id, n=1)\nreturn inner(x, flag=1)", True),
        ("x", "inner(flag=1, x=x)", True),
        ("x", "[log(each) for each in x]\nif not x: raise E\ninner(x)", True),
        ("*args", "args = list(args)\ninner(*args)", True),
        ("*args", "x = args[0]\nreturn inner(x)", True),
        ("*args, flag=1", "return inner(args[0])", True),
        ("*args", "x, *rest = args\ny = x\ninner(y)", True),
        ("*args", "(x,) = args\nwith span(x.id):\n try: inner(x)\n finally: end()", True),
        ("x", "for _ in range(3):\n try: return inner(x)\n except E: pass", True),
        ("x", "if skip(x): return\nrun(lambda: inner(x))", True),
        ("x", "inner(x, 1 if a else 2)", True),
        ("x", "return inner(parse(x))", False),
        ("x", "return inner(x.value())", False),
        ("x", "return inner(x['a'])", False),
        ("x", "x = parse(x)\ninner(x)", False),
        ("x", "if ready: x = parse(x)\ninner(x)", False),
        ("x", "if ready: y = parse(x)\nelse: y = x\ninner(y)", False),
        ("x", "inner(parse(x) if ready else x)", False),
        ("x", "inner(x if ready else parse(x))", False),
        ("x", "inner(parse(x) or x)", False),
        ("x", "inner([parse(each) for each in x])", False),
        ("x", "for each in x: inner(each)", False),
        ("x", "inner(Order(**load(x)))", False),
        ("*args", "y = parse(args[0])\nrun(lambda: inner(y))", False),
        ("x, **kwargs", "inner(x, **kwargs)", True),
        ("x, *args, **kwargs", "inner(x, *args, **kwargs)", True),
        ("*args, **kwargs", "inner(*args, **kwargs)", True),
        ("*args, **kwargs", "inner(args[0], *args[1:], flag=1, **kwargs)", True),
        ("x, **kwargs", "inner(parse(x), **kwargs)", False),
        ("x, *args, **kwargs", "inner(parse(x), *args, **kwargs)", False),
        ("*args", "inner(parse(args[0]), *args[1:])", False),
    ],
)
def test_passed_argument_is_followed(parameters, body, is_unchanged, prefix):
    calls = flow(parameters, body, prefix).calls
    passed = {first for callee, first in calls if callee == "inner"}
    assert passed
    assert (passed <= {ARGUMENT, None}) == is_unchanged


@pytest.mark.parametrize(
    ("body", "path"),
    [
        ("json.loads(x.value())", ARGUMENT),
        ("y = x\nif a and y.value(): pass", ARGUMENT),
        ("def later(): return x.value()", ARGUMENT),
        ("try: a()\nexcept E: log(x.value())", ARGUMENT),
        ("x[-1].value()", ITEM),
        ("for each in x:\n if each.error(): continue\n each.value()", ITEM),
        ("return [each.value() for each in x]", ITEM),
        ("return {each.key(): each.value() for each in x if each}", ITEM),
        ("add(load(each.value()) for each in x)", ITEM),
        ("x.value", None),
        ("x.price.value()", None),
        ("x = load(x)\nx.value()", None),
        ("a = [each.id for each in x]\nb = [each.value() for each in other]", None),
        ("f = lambda x: x.value()", None),
    ],
)
def test_method_call_is_found(body, path):
    callees = {callee for callee, _ in flow("x", body).calls}
    found = [each for each in (ARGUMENT, ITEM) if f"{each}.value" in callees]
    assert found == ([path] if path else [])
