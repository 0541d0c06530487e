"""After a failed attempt, the caller and its error tracker can go on with their files."""

import io
import tarfile
from contextlib import suppress
from tempfile import SpooledTemporaryFile
from types import SimpleNamespace

import flask
import pytest
from werkzeug.datastructures import FileStorage

from saferetry.testing import deliver_twice
from tests.handlers.reset.inputs.sources import FLASK_APP, SMALL, environ_of
from tests.support.driving import done

MEMBERS = {str(number): bytes([number]) * 15_000 for number in range(6)}
REPORTS = {
    "spooled": lambda: SpooledTemporaryFile(mode="w+"),  # noqa: SIM115
    "wrapper": lambda: io.TextIOWrapper(io.BytesIO(), encoding="utf-8"),
}


class BusyError(Exception):
    pass


class Reader:
    def __init__(self, file):
        self.file = file


@pytest.fixture
def archive_file(tmp_path):
    with tarfile.open(tmp_path / "orders.tar", "w") as archive:
        for name, content in MEMBERS.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    with (tmp_path / "orders.tar").open("rb") as file:
        yield file


@pytest.mark.parametrize("case", ["raises", "on_failure", "upload"])
async def test_the_loop_over_an_archive_goes_on_after_a_bad_member(service, archive_file, case):
    async def skip(failure):
        pass

    on_failure = service.api.function(skip) if case == "on_failure" else None

    @service.once(same=(), on_failure=on_failure)
    async def load(key, archive, member):
        is_whole = archive.extractfile(member).read() == MEMBERS[key]
        if key == "2":
            raise ValueError("bad member")
        await done(service.db.c.insert_one({"_id": key, "is_whole": is_whole}))

    file = FileStorage(archive_file) if case == "upload" else archive_file
    with tarfile.open(fileobj=file, mode="r|") as archive:
        for member in archive:
            with suppress(ValueError):
                await done(load(member.name, archive, member))

    assert service.stored("is_whole") == [True] * 5


async def test_the_loop_over_an_archive_goes_on_after_a_failed_rerun(service, archive_file):
    @service.once(same=(), retry_on=BusyError)
    async def load(key, archive, member):
        is_whole = archive.extractfile(member).read() == MEMBERS[key]
        if service.runs == 3:
            raise BusyError
        await service.insert(key, is_whole=is_whole)

    with tarfile.open(fileobj=archive_file, mode="r|") as archive:
        for member in archive:
            with suppress(tarfile.StreamError):
                await done(load(member.name, archive, member))

    assert service.stored("is_whole") == [True] * 5


@pytest.mark.parametrize("case", ["alone", "nested", "deliver_twice"])
async def test_a_rerun_reads_the_same_part_of_the_callers_own_file(service, archive_file, case):
    reader = Reader(archive_file if case == "deliver_twice" else io.BytesIO(SMALL))
    reader.file.read(10)
    starts = []

    @service.once(same=(), retry_on=BusyError)
    async def load(key, given):
        starts.append((given is reader, given.file.tell()))
        await service.insert(given.file.read(10))
        if len(starts) == 1 and case != "deliver_twice":
            raise BusyError

    @service.once()
    async def outer(key):
        await done(load(key, reader))

    if case == "deliver_twice":
        await done(deliver_twice(load, "k", reader))
    else:
        await done(outer("k") if case == "nested" else load("k", reader))

    assert starts == [(True, 10)] * 2


@pytest.mark.parametrize("open_report", REPORTS.values(), ids=REPORTS)
async def test_a_report_in_memory_keeps_the_line_of_a_failed_call(service, open_report):
    @service.once(same=())
    async def check(key, job):
        job.report.write(f"{key} is bad\n")
        raise ValueError(key)

    with open_report() as report:
        for key in "ab":
            with pytest.raises(ValueError, match=key):
                await done(check(key, SimpleNamespace(report=report)))
        report.seek(0)

        assert report.read() == "a is bad\nb is bad\n"


@pytest.mark.parametrize("error", [BusyError, ValueError], ids=["rerun", "on_failure"])
@pytest.mark.parametrize("is_multipart", [True, False])
async def test_the_body_behind_a_parsed_form_is_empty_as_ever(service, error, is_multipart):
    errors = [error]

    async def report(failure):
        return flask.request.data

    @service.once(retry_on=BusyError, on_failure=service.api.function(report))
    async def submit(key):
        assert flask.request.form or flask.request.files
        if errors:
            raise errors.pop()
        return flask.request.data

    environ = environ_of(b"name=tea", as_form=is_multipart)
    if not is_multipart:
        environ["CONTENT_TYPE"] = "application/x-www-form-urlencoded"
    with FLASK_APP.request_context(environ):
        assert await done(submit("k")) == b""


async def test_an_on_failure_that_raises_leaves_the_file_to_the_last_attempt(service, archive_file):
    async def reraise(failure):
        raise failure.exception

    @service.once(same=(), retry_on=BusyError, on_failure=service.api.function(reraise))
    async def load(key, reader):
        reader.file.read(service.runs)
        raise BusyError if service.runs == 1 else LookupError

    archive_file.read(10)
    with pytest.raises(LookupError):
        await done(load("k", Reader(archive_file)))
    assert archive_file.tell() == 12
