"""The layer over PyMongo's internals: compatibility check, session pool and workarounds."""
