"""Runs `django_request_cases.py` in a process of its own, because Django's settings are global."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow  # starts many processes

SETTINGS = """
import os

DATABASES = {"default": {"ENGINE": "saferetry.integrations.django", "HOST": os.environ["SHOP_URI"]}}
DEFAULT_AUTO_FIELD = "django_mongodb_backend.fields.ObjectIdAutoField"
ROOT_URLCONF = "django_request_cases"
SECRET_KEY = "only for tests"
AUTH_USER_MODEL = "forum.Customer"
SESSION_ENGINE = "django.contrib.sessions.backends.cache"
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
INSTALLED_APPS = ["forum", "forum.Auth", "forum.ContentTypes"]
MIGRATION_MODULES = {"auth": None, "contenttypes": None}
"""

APPS = """
from django.apps import AppConfig

class Auth(AppConfig):
    name = "django.contrib.auth"

class ContentTypes(AppConfig):
    name = "django.contrib.contenttypes"
"""

MODELS = """
from django.contrib.auth.base_user import AbstractBaseUser
from django.db import models

class Customer(AbstractBaseUser):
    USERNAME_FIELD = "name"
    name = models.TextField()
    balance = models.IntegerField(default=100)

class Order(models.Model):
    items = models.JSONField()

class Stock(models.Model):
    sold = models.IntegerField(default=0)

class Topic(models.Model):
    replies = models.IntegerField(default=0)

class Post(models.Model):
    topic = models.ForeignKey(Topic, models.CASCADE)
"""


@pytest.mark.django_backend
def test_handlers_that_take_a_request_or_a_model(shop, tmp_path):
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "forum").mkdir()
    (tmp_path / "forum/__init__.py").write_text(APPS)
    (tmp_path / "forum/models.py").write_text(MODELS)
    shutil.copy(Path(__file__).with_name("django_request_cases.py"), tmp_path)
    process = subprocess.run(
        [sys.executable, "-m", "django", "test", "--noinput", "django_request_cases"],
        cwd=tmp_path,
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "settings", "SHOP_URI": shop.uri},
        capture_output=True,
        text=True,
        check=False,
    )
    assert process.returncode == 0, process.stderr
