"""`saferetry demo`, and the temporary mongod and fault injection that it shares with the tests."""
