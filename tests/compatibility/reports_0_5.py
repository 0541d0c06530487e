"""What the commands of 0.5 print with `--json`, beyond those of `reports_0_4`."""

from tests.compatibility import consumer_0_5, reports_0_4


def commands(uri, kafka):
    """Return each command's arguments, by a name for it."""
    return {
        "status of a stopped consumer": ("status", consumer_0_5.REFERENCE, "--kafka", kafka),
        "records show of a read": ("records", "show", "tests.compatibility.handlers_0_5:app", "only_reading", "orders/1/1"),
        "doctor with facts": ("doctor", uri, "--facts"),
    }


def differences(released, current):
    """Compare like `reports_0_4.differences`. Of a duration, only the type is promised."""
    return list(reports_0_4.differences(_without_durations(released), _without_durations(current), released["name"]))


def _without_durations(value):
    if isinstance(value, dict):
        return {name: _without_durations(item) for name, item in value.items()}
    if isinstance(value, list):
        return [_without_durations(item) for item in value]
    return 0.0 if isinstance(value, float) else value
