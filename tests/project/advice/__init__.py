"""Each test provokes a message, follows its first remedy, delivers again and checks the data."""
