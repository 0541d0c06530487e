"""Prints the metrics of a running consumer like `metrics_0_3`, but waits for the gauges of stored state too."""

from tests.compatibility import metrics_0_3


def main(uri, database, kafka):
    metrics_0_3._AWAITED |= {"saferetry_problems", "saferetry_dead_letters", "saferetry_consumer_in_flight_seconds"}
    metrics_0_3.main(uri, database, kafka)
