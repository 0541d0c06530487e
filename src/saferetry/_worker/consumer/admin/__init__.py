"""What an operator does from the command line: seeking, skipping and redriving."""
