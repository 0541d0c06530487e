"""Times features through their public interface, beside plain PyMongo and the last release."""
