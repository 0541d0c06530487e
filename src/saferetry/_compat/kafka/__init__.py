"""The deprecated names of `saferetry.kafka`, and the tolerance of wrong annotations."""
