"""`python -m saferetry` is the command `saferetry`."""

from saferetry._tools.cli.main import main

if __name__ == "__main__":
    main()
