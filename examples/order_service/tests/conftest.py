pytest_plugins = ["saferetry.pytest_plugin"]
