"""What the database says about a whole app, for `saferetry status` and `saferetry records`."""
