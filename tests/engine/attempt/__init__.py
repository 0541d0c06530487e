"""What follows a failed attempt: the verdict, its confirmation and the pause."""
