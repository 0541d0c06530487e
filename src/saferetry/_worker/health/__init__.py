"""An app's stored state, and the one judge of it that `status`, `doctor` and the gauges share."""
