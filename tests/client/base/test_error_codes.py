"""An error is classified alike however the driver or mongos has wrapped it."""

from collections.abc import Callable
from typing import Any

import pytest
from pymongo.errors import (
    AutoReconnect,
    BulkWriteError,
    ClientBulkWriteException,
    EncryptionError,
    OperationFailure,
    WriteError,
)

from saferetry._base.error_codes import Fault, classify, code_of, has_label


def client_bulk(**details: Any) -> ClientBulkWriteException:
    return ClientBulkWriteException(details, verbose=False)


WRAPPERS: dict[str, Callable[[int], Exception]] = {
    "command": lambda code: OperationFailure("", code),
    "bulk": lambda code: BulkWriteError({"writeErrors": [{"code": code}, {"code": 11000}]}),
    "client bulk member": lambda code: client_bulk(writeErrors=[{"code": code}]),
    "client bulk exception": lambda code: client_bulk(error=OperationFailure("", code)),
    "client bulk reply": lambda code: client_bulk(error={"ok": 0, "code": code}),
    "mongos": lambda code: WriteError("", 65, {"errInfo": {"causedBy": [{"code": code}]}}),
    "encryption": lambda code: EncryptionError(OperationFailure("", code)),
}


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("code", [121, 16755, 13, 999, 14031, 133, 462])
def test_wrapping_makes_no_difference(wrapper, code):
    error = WRAPPERS[wrapper](code)
    assert code_of(error) == code
    assert classify(error).is_infrastructure == (code not in {121, 16755})
    assert classify(error).may_pass == (code in {133, 462})
    assert classify(error).is_overload == (code == 462)


@pytest.mark.parametrize("wrapper", ["command", "mongos"])
@pytest.mark.parametrize("code", [471, 473, 479, 485, 488])
def test_interruptions_of_newer_servers_may_pass(wrapper, code):
    assert classify(WRAPPERS[wrapper](code)) is (Fault.OVERLOAD if code == 473 else Fault.TRANSIENT)


def test_write_concern_error_outweighs_a_duplicate():
    error = BulkWriteError({"writeErrors": [{"code": 11000}], "writeConcernErrors": [{"code": 2}]})
    assert (classify(error).is_infrastructure, code_of(error)) == (True, 2)


def test_unknown_code_is_infrastructure_only_if_it_has_a_name():
    assert classify(OperationFailure("", 7654321, {"codeName": "SomethingNew"})).is_infrastructure
    unnamed = OperationFailure("", 7654321, {"codeName": "Location7654321"})
    assert not classify(unnamed).is_infrastructure


def test_network_error_and_its_label_are_found_in_a_client_bulk():
    error = client_bulk(error=AutoReconnect("", {"errorLabels": ["RetryableWriteError"]}))
    assert classify(error).may_pass
    assert has_label(error, "RetryableWriteError")
    assert code_of(error) is None


def labelled(code, *labels):
    return OperationFailure("", code, {"code": code, "errorLabels": list(labels)})


@pytest.mark.parametrize(
    ("error", "fault"),
    [
        (ValueError(), Fault.REQUEST),
        (labelled(11000), Fault.REQUEST),
        (labelled(14031), Fault.PERMANENT),
        (labelled(18), Fault.PERMANENT),
        (labelled(112), Fault.TRANSIENT),
        (labelled(2, "TransientTransactionError"), Fault.TRANSIENT),
        (labelled(462), Fault.OVERLOAD),
        (labelled(462, "SystemOverloadedError"), Fault.OVERLOAD),
        (labelled(None, "SystemOverloadedError", "RetryableError"), Fault.OVERLOAD),
        (labelled(462, "SystemOverloadedError", "RetryableError"), Fault.BACKPRESSURE),
    ],
)
def test_each_error_has_one_class(error, fault):
    assert classify(error) is fault


def test_rejected_login_is_transient_once_the_credentials_have_worked():
    assert classify(labelled(18), has_authenticated=True) is Fault.TRANSIENT
