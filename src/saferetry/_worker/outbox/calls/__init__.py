"""After-commit calls: the decorated functions, their queue and the workers that run them."""
