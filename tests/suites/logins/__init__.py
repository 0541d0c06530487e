"""Secured servers: privileges, rotated passwords, certificates and token services."""
