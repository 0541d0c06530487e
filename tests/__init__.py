"""The tests. CONTRIBUTING.md says how to choose among them."""

from tests.earlier_layout import support_earlier_layout

support_earlier_layout()
