"""Handlers that take Django's request. `test_django_requests.py` gives them to Django's runner."""

import contextvars
import threading
from contextlib import suppress
from dataclasses import dataclass

import pydantic
from django.contrib import auth, messages
from django.db import models
from django.forms import modelform_factory
from django.http import HttpResponse
from django.test import SimpleTestCase
from django.urls import path
from django.utils.functional import SimpleLazyObject
from forum.models import Customer, Order, Post, Stock, Topic

from saferetry.integrations.django import create_app

shop = create_app("shop")
urlpatterns = [path("", lambda request: HttpResponse(request.META["view"](request)))]


class Wallet(pydantic.BaseModel):
    cents: int = 100


@dataclass
class Purse:
    cents: int = 100


@dataclass
class Meter:
    calls: int = 0
    lock: object = None


def as_another_caller(function, **arguments):
    contextvars.Context().run(function, **arguments)


class RequestTests(SimpleTestCase):
    databases = "__all__"

    def setUp(self):
        for model in (Customer, Order, Stock):
            model.objects.all().delete()
        Stock.objects.create()
        self.customer = Customer.objects.create(name="alice")
        self.runs = 0
        session = self.client.session
        session["cart"] = ["book", "pen"]
        session.save()

    def meet_one_conflict(self):
        self.runs += 1
        stock = Stock.objects.get()
        if self.runs == 1:
            as_another_caller(Stock.objects.update, sold=models.F("sold") + 1)
        stock.sold += 1
        stock.save()

    def handler(self, function, **options):
        return shop.once(key=lambda request: "k", same=(), name=self.id(), **options)(function)

    def post(self, view):
        """Send a request, and return the messages for its user."""
        response = self.client.post("/", {"price": 30}, view=view)
        return [str(each) for each in messages.get_messages(response.wsgi_request)]

    def check_out_once(self, before):
        @self.handler
        def check_out(request):
            request.user.balance -= int(request.POST["price"])
            request.user.save()
            request.session.get("cart", []).append("gift")
            Order.objects.create(items=request.session.pop("cart", []))
            messages.success(request, "Thank you")
            self.meet_one_conflict()

        def view(request):
            before(request)
            messages.info(request, "Welcome")
            check_out(request)
            assert request.user.balance == 70

        self.client.force_login(self.customer)
        assert self.post(view) == ["Welcome", "Thank you"]
        assert self.runs == 2
        assert Customer.objects.get().balance == 70
        assert Order.objects.get().items == ["book", "pen", "gift"]
        assert "cart" not in self.client.session

    def test_a_rerun_finds_the_request_as_it_came(self):
        self.check_out_once(before=lambda request: None)

    def test_a_rerun_finds_the_request_as_the_view_had_loaded_it(self):
        self.check_out_once(before=lambda request: request.user.is_authenticated)

    def test_a_rerun_loads_a_lazy_user_again(self):
        @self.handler
        def charge(request):
            self.runs += 1
            request.user.balance -= 30
            if self.runs == 1:
                as_another_caller(Customer.objects.update, balance=200)
            request.user.save()

        self.client.force_login(self.customer)
        self.post(charge)
        assert Customer.objects.get().balance == 170

    def check_failure_is_remembered(self, **options):
        def redeem(request):
            request.session["tries"] = request.session.get("tries", 0) + 1
            messages.error(request, "Wrong code")
            raise ValueError

        def view(request):
            with suppress(ValueError):
                self.handler(redeem, **options)(request)

        assert self.post(view) == ["Wrong code"]
        assert self.client.session["tries"] == 1

    def test_a_failed_call_keeps_its_session_and_messages(self):
        self.check_failure_is_remembered()

    def test_on_failure_keeps_them_too(self):
        self.check_failure_is_remembered(on_failure=lambda failure: None)

    def test_a_login_in_a_rerun_keeps_the_cart(self):
        @self.handler
        def sign_in(request):
            auth.login(request, self.customer)
            self.meet_one_conflict()

        self.post(sign_in)
        assert self.runs == 2
        assert self.client.session["cart"] == ["book", "pen"]
        assert self.client.session[auth.SESSION_KEY] == str(self.customer.pk)

    def test_a_login_that_the_rerun_omits_keeps_a_loaded_session(self):
        @self.handler
        def sign_up(request):
            if not self.runs:  # as after `get_or_create` in an SQL database
                auth.login(request, self.customer)
            self.meet_one_conflict()

        self.post(lambda request: request.session["cart"] and sign_up(request))
        assert self.runs == 2
        assert self.client.session["cart"] == ["book", "pen"]

    def test_a_foreign_key_named_topic_is_loaded_in_the_transaction(self):
        @shop.once(key="post.pk", same=())
        def reply(post):
            self.runs += 1
            post.topic.replies += 1
            if self.runs == 1:
                as_another_caller(Topic.objects.update, replies=1)
            post.topic.save()

        Post.objects.create(topic=Topic.objects.create())
        reply(Post.objects.get())
        assert Topic.objects.get().replies == 2

    def check_form_renames_the_user(self, *, holds_request):
        @self.handler
        def rename(request, form):
            assert form.is_valid()
            form.save()
            request.user.balance -= 30
            request.user.save()
            self.meet_one_conflict()

        def view(request):
            form_class = modelform_factory(Customer, fields=["name"])
            form = form_class({"name": "alicia"}, instance=request.user)
            form.request = request if holds_request else None
            rename(request, form)
            assert form.cleaned_data == {"name": "alicia"}

        self.client.force_login(self.customer)
        self.post(view)
        assert (self.runs, Customer.objects.get().name) == (2, "alicia")
        assert Customer.objects.get().balance == 70

    def test_a_form_for_the_user_is_validated_again(self):
        self.check_form_renames_the_user(holds_request=True)

    def test_so_is_a_form_that_could_be_copied(self):
        self.check_form_renames_the_user(holds_request=False)

    def check_lazy_cart_is_emptied(self, load_cart):
        @self.handler
        def check_out(request):
            Order.objects.create(items=list(request.cart))
            self.meet_one_conflict()

        def view(request):
            request._cart = None
            request.cart = SimpleLazyObject(lambda: load_cart(request))
            check_out(request)
            request.cart.clear()
            request.session.modified = True

        self.post(view)
        assert (self.runs, Order.objects.get().items) == (2, ["book", "pen"])
        assert self.client.session["cart"] == []

    def test_a_lazy_cart_belongs_to_the_reruns_session(self):
        self.check_lazy_cart_is_emptied(lambda request: request.session["cart"])

    def test_so_does_one_that_is_cached_like_the_user(self):
        self.check_lazy_cart_is_emptied(
            lambda request: vars(request).setdefault("_cached_cart", request.session["cart"])
        )

    def test_so_does_one_whose_cache_begins_as_none(self):
        def load_cart(request):
            request._cart = request._cart or request.session["cart"]
            return request._cart

        self.check_lazy_cart_is_emptied(load_cart)

    def test_a_lazy_attribute_without_session_data_is_loaded_once(self):
        @self.handler
        def check_out(request):
            Order.objects.create(items=[*request.session["cart"], *request.gifts])
            self.meet_one_conflict()

        def view(request):
            stream = iter(["card"])
            request.gifts = SimpleLazyObject(lambda: list(stream))
            check_out(request)

        self.post(view)
        assert (self.runs, Order.objects.get().items) == (2, ["book", "pen", "card"])

    def check_custom_field_is_charged_once(self, wallet):
        @self.handler
        def charge(request, form):
            customer = form.save(commit=False)
            wallet = customer.balance
            wallet.cents -= 30
            customer.balance = wallet.cents
            customer.save()
            self.meet_one_conflict()

        def view(request):
            request.user.balance = wallet  # as a custom field would load it
            form_class = modelform_factory(Customer, fields=["name"])
            charge(request, form_class({"name": "alicia"}, instance=request.user))

        self.client.force_login(self.customer)
        self.post(view)
        assert (self.runs, Customer.objects.get().balance) == (2, 70)

    def test_a_users_pydantic_model_is_reset(self):
        self.check_custom_field_is_charged_once(Wallet())

    def test_a_users_dataclass_is_reset(self):
        self.check_custom_field_is_charged_once(Purse())

    def test_a_shared_dataclass_that_the_user_refers_to_keeps_other_threads_changes(self):
        self.check_meter_is_not_reset(Meter(), "meter")

    def test_a_service_in_a_field_keeps_other_threads_changes(self):
        self.check_meter_is_not_reset(Meter(lock=threading.Lock()), "balance")

    def check_meter_is_not_reset(self, meter, attribute):
        @self.handler
        def charge(request):
            meter.calls += 1
            self.meet_one_conflict()

        def view(request):
            setattr(request.user, attribute, meter)
            charge(request)

        self.client.force_login(self.customer)
        self.post(view)
        assert meter.calls == 2
