"""The mutants in `rules.txt` still fit the source."""

from tests.suites.campaign.mutants import InvalidMutantError, load_mutants


def test_each_rule_quotes_exactly_one_place_in_the_source():
    mutants = load_mutants()
    outdated = []
    for mutant in mutants:
        try:
            path, mutated = mutant.apply()
        except InvalidMutantError as exc:
            outdated.append(f"{mutant.rule}: {exc}")
        else:
            if mutated == path.read_text():
                outdated.append(f"{mutant.rule}: the mutant changes nothing")
    assert mutants
    assert not outdated, "\n".join(["Update these rules in rules.txt:", *outdated])
