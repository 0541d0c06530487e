"""Tests on servers that lag and roll back: only what is durable may decide."""
