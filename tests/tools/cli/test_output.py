"""Commands print users' data safely, and within 80 columns."""

from rich.cells import cell_len

from saferetry._tools.cli import output


def test_control_characters_are_escaped_and_markup_stays_text(capsys):
    data = "[red]é\x1b[2J\r\u202e\x9b"
    output.say(data)
    output.verbatim(data)
    output.fields({"key": data})
    output.table(["KEY"], [[data.encode() + b"\xff\n"]])
    shown = r"[red]é\x1b[2J\r\u202e\x9b"
    assert capsys.readouterr().out == f"{shown}\n{shown}\nkey  {shown}\nKEY\n{shown}\\xff\\n\n"


def test_columns_are_aligned_by_their_width_on_the_screen(capsys):
    output.table(["KEY", "LAG"], [["注文番号", 3], [None, 12]])
    assert capsys.readouterr().out == "KEY       LAG\n注文番号  3\n-         12\n"


def test_a_wide_table_is_folded_without_losing_anything(capsys):
    output.table(["A", "B"], [["x" * 100, "語" * 100]])
    out = capsys.readouterr().out
    assert max(map(cell_len, out.splitlines())) <= 80
    assert (out.count("x"), out.count("語")) == (100, 100)


def test_a_column_that_may_be_shortened_gives_way_first(capsys):
    output.table(["ORIGIN", "KEY"], [["o" * 60, "k" * 100]], shorten="KEY")
    assert capsys.readouterr().out.splitlines()[1:] == [f"{'o' * 60}  {'k' * 15}..."]


def test_a_long_value_continues_below_itself_and_a_long_word_begins_a_line(capsys):
    output.fields({"id": 7, "error": f"{'no price ' * 9}{'x' * 80} at all"}, label_width=6)
    assert capsys.readouterr().out.splitlines() == [
        "id      7",
        f"error   {'no price ' * 7}no price",
        "        no price",
        f"        {'x' * 72}",
        f"        {'x' * 8} at all",
    ]


def test_details_follow_the_last_line_of_their_row(capsys):
    output.table(["A", "B"], [[1, "x" * 80], [2, "y"], [3, "z"]], details=["first", None, "third"])
    lines = ["A  B", f"1  {'x' * 77}", "   xxx", "  first", "2  y", "3  z", "  third"]
    assert capsys.readouterr().out.splitlines() == lines
