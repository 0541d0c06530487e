"""The check of PyMongo's version, and of the private names that saferetry uses."""

import functools
import inspect
import logging
import pkgutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import CodeType

import pymongo

from saferetry.errors import DriverMismatchError

# As in the package's requirement, which an installer can override.
_OLDEST_TESTED = (4, 17)
_NEWEST_TESTED = (4, 21)
_REQUIREMENT = "pymongo>={}.{},<{}.{}".format(
    *_OLDEST_TESTED, _NEWEST_TESTED[0], _NEWEST_TESTED[1] + 1
)
UNTESTED_REMEDY = f"install '{_REQUIREMENT}', or upgrade saferetry"

_log = logging.getLogger("saferetry")

_BULK_FIELDS = "ops ordered let comment retrying started_retryable_write"

# Attributes of modules, classes and instances. `{}` stands for the class prefix of the async API.
_BACKEND_NAMES = {
    "mongo_client:{}MongoClient": (
        "_retry_internal _start_session _get_bound_session _return_server_session "
        "_send_cluster_time _process_response _init_kwargs _loop "
        "_init_background _topology _retry_policy _select_server _get_topology "
        "_retryable_write _retryable_read _conn_for_writes _close_cursor_now _close_cursor_soon "
        "_opened _closed _encrypter"
    ),
    "mongo_client:_ClientConnectionRetryable": (
        "run _get_server _client _session _bulk _func _is_read _retryable _retrying "
        "_attempt_number _last_error _check_last_error _max_retries _always_retryable"
    ),
    "mongo_client:_EmptyServerSession": "dirty mark_dirty started_retryable_write",
    "client_session:{}ClientSession": (
        "_apply_to _materialize _process_response _start_retryable_write _unpin "
        "_implicit _server_session _transaction _check_ended _pinned_address _attached_to_cursor "
        "_client _transaction_id"
    ),
    "client_session": "_SESSION",
    "client_session:_Transaction": (
        "set_starting reset conn_mgr opts active starting sharded pinned_address attempt"
    ),
    "cursor:{}Cursor": "_session",
    "topology:Topology": (
        "get_server_selection_timeout _create_pool_for_monitor _servers _pid "
        "_session_pool get_server_session return_server_session pop_all"
    ),
    "server:Server": "request_check",
    "cursor_base:_ConnectionManager": "conn",
    "aggregation:_AggregationCommand": "_target _pipeline _database _performs_write",
    "bulk:_{}Bulk": (
        f"{_BULK_FIELDS} collection current_run next_run gen_ordered gen_unordered execute"
    ),
    "client_bulk:_{}ClientBulk": (
        f"{_BULK_FIELDS} client namespaces idx_offset total_ops verbose_results "
        "execute write_concern"
    ),
    "pool:{}Connection": (
        "command close_conn address closed is_repl is_mongos service_id supports_sessions "
        "max_wire_version max_message_size max_write_batch_size"
    ),
}
_SHARED_NAMES = {
    "helpers_shared": "_check_write_command_response",
    "synchronous.bulk": "_RETRYABLE_ERROR_CODES",
    "client_options:ClientOptions": "_options",
    "_csot": "get_timeout remaining DEADLINE",
    "pool_options:PoolOptions": "_PoolOptions__socket_timeout _PoolOptions__wait_queue_timeout",
    "common:BaseObject": "_write_concern_for _read_preference_for",
    "bulk_shared:_Run": "ops op_type index_map idx_offset",
    "operations:InsertOne": "_doc",
    "operations:DeleteOne": "_filter",
    "message": "_INSERT _UPDATE _DELETE",
    "common:TypeRegistry": "_encoder_map _fallback_encoder",
    "message:_Query": "exhaust codec_options session db coll spec",
    "message:_GetMore": "exhaust codec_options db coll",
    "message:_CursorAddress": "namespace",
}
# These are checked only once the application has imported their module, which loads libmongocrypt.
_ENCRYPTION_NAMES = {
    "encryption": "_wrap_encryption_errors",
    "encryption:_Encrypter": "decrypt _auto_encrypter _bypass_auto_encryption",
    "encryption:_EncryptionIO": "insert_data_key key_vault_coll",
    "encryption:{}ClientEncryption": "_encryption _key_vault_client",
}

# The variables that the closure inside each method captures.
_CELLS = {
    "mongo_client:{}MongoClient._run_operation": "operation",
    "collection:{}Collection._insert_one": "self",
    "collection:{}Collection._update_retryable": "self collation",
    "collection:{}Collection._delete_retryable": "self collation multi criteria",
    "collection:{}Collection.rename": "cmd",
    "collection:{}Collection._find_and_modify": "self collation",
    "bulk:_{}Bulk.execute_command": "generator full_result",
    "client_bulk:_{}ClientBulk.execute_command": "full_result",
}
_PARAMETERS = {
    "mongo_client:{}MongoClient._retry_internal": (
        "func session bulk operation is_read retryable is_run_command is_aggregate_write "
        "read_pref address"
    ),
    "mongo_client:{}MongoClient._retryable_write": "func session operation bulk",
    "mongo_client:{}MongoClient._retryable_read": (
        "func read_pref session operation is_run_command is_aggregate_write"
    ),
    "mongo_client:{}MongoClient._close_cursor_now": "cursor_id address session conn_mgr",
    "bulk:_{}Bulk.__init__": "collection ordered bypass_document_validation",
    "bulk:_{}Bulk.execute": "write_concern session operation",
    "pool:{}Connection.command": "codec_options session client retryable_write",
}


def check_driver() -> None:
    """Check that each private name exists.

    Raises:
        DriverMismatchError: a name is missing. The message gives it and the driver's version.
    """
    _require(
        (_SHARED_NAMES.items(), _has_attribute),
        (_for_both_apis(_BACKEND_NAMES), _has_attribute),
        (_for_both_apis(_CELLS), _has_cell),
        (_for_both_apis(_PARAMETERS), _has_parameter),
    )


def check_encryption(module_name: str) -> None:
    """Like `check_driver`, for the sync or the async encryption module."""
    prefix = module_name.removeprefix("pymongo.")
    names = [each for each in _for_both_apis(_ENCRYPTION_NAMES) if each[0].startswith(prefix)]
    _require((names, _has_attribute))


def _require(*checks: tuple[Iterable[tuple[str, str]], Callable[[object, str], bool]]) -> None:
    missing = []
    for table, has in checks:
        for path, names in table:
            try:
                owner = pkgutil.resolve_name(f"pymongo.{path}")
            except ImportError, AttributeError:
                missing.append(path)
            else:
                missing += [f"{path}.{name}" for name in names.split() if not has(owner, name)]
    if missing:
        raise DriverMismatchError(
            f"PyMongo {pymongo.version} lacks {', '.join(missing)}, which saferetry needs: "
            f"{_mismatch_remedy()}"
        )


def _mismatch_remedy() -> str:
    version = pymongo.version_tuple[:2]
    if version < _OLDEST_TESTED:
        return f"install PyMongo in a newer version, '{_REQUIREMENT}'"
    if version > _NEWEST_TESTED:
        return f"this version is too new, so {UNTESTED_REMEDY}"
    return (  # a patch release has changed its internals, or the installation is altered
        f"install PyMongo again, or another version within '{_REQUIREMENT}', or upgrade saferetry"
    )


def untested_version() -> str | None:
    """Return a warning if PyMongo is newer than any that saferetry was tested with."""
    if pymongo.version_tuple[:2] <= _NEWEST_TESTED:
        return None
    newest = ".".join(map(str, _NEWEST_TESTED))
    return f"PyMongo {pymongo.version} is newer than {newest}, the last that saferetry supports"


@functools.cache
def warn_if_untested() -> None:
    """Log `untested_version`, once for each process."""
    if warning := untested_version():
        _log.warning("%s, and may cause DriverMismatchError: %s", warning, UNTESTED_REMEDY)


def _for_both_apis(table: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    for path, names in table.items():
        yield f"synchronous.{path.format('')}", names
        yield f"asynchronous.{path.format('Async')}", names


def _has_attribute(owner: object, name: str) -> bool:
    """Look for an instance attribute in the methods' code, since there is no instance yet."""
    members = (each for base in getattr(owner, "__mro__", ()) for each in vars(base).values())
    return hasattr(owner, name) or any(
        name in code.co_names for code in map(_driver_code, members) if code is not None
    )


def _has_cell(method: object, name: str) -> bool:
    code = _driver_code(method)
    return code is None or name in code.co_cellvars


def _has_parameter(method: object, name: str) -> bool:
    code = _driver_code(method)
    return code is None or name in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]


def _driver_code(method: object) -> CodeType | None:
    """Return a method's code, or None if it is hidden, for example by a tracing library's patch."""
    function = inspect.unwrap(method) if callable(method) else None
    if inspect.isfunction(function) and function.__module__.startswith(("pymongo.", "bson.")):
        return function.__code__
    return None
