"""Programs and data of earlier releases, and upgrades with the last release running."""
