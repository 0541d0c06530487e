"""The deprecated names of `saferetry.kafka`."""
