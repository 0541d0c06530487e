"""The demo: plays each scene with PyMongo and with saferetry, all at the same time, and tells what came of it."""

from __future__ import annotations

import json
import logging
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path

import pymongo
from pymongo.errors import PyMongoError
from rich.console import Console

from saferetry._demo.mongod import Mongod
from saferetry._demo.operations import wait_until_idle
from saferetry._demo.proxy import Proxy
from saferetry._demo.scenes import MORE_SCENES, SCENES, Scene, Shop
from saferetry.errors import RetryRefusedError, SafeRetryError

_WAYS = ("PyMongo", "saferetry")
_TIMES = {0: "never", 1: "once", 2: "twice"}


@dataclass(frozen=True, slots=True)
class Result:
    """What came of a scene.

    Attributes:
        count: the number in the database.
        error: the type of the error that the caller got, if any.
        is_right: whether the number is right, and the caller got no other error than a refusal.
        text: all that in words.
        seconds: how long it took.
    """

    count: int
    error: str | None
    is_right: bool
    text: str
    seconds: float


def run(*, every_scene: bool, report: Path | None) -> int:
    """Play the scenes, print what came of them, and return in how many saferetry was wrong.

    Args:
        every_scene: whether to play `MORE_SCENES` too.
        report: a file for the same as JSON.

    Raises:
        LabError: there is no mongod, or a fault did not take place.
    """
    scenes = SCENES + MORE_SCENES if every_scene else SCENES
    logging.getLogger("saferetry").addHandler(
        logging.NullHandler()
    )  # what it would warn of is told here
    console = Console(highlight=False, soft_wrap=True)
    told = []
    with Mongod() as mongod, ThreadPoolExecutor(len(scenes) * len(_WAYS)) as pool:
        version = mongod.version
        console.print(
            f"mongod {version}. Each scene runs the same code with PyMongo {pymongo.version} and saferetry.\n"
            "A call that the network lets down is tried three times, as people do.\n"
        )
        playing = [[pool.submit(play, scene, way, mongod) for way in _WAYS] for scene in scenes]
        for number, (scene, futures) in enumerate(zip(scenes, playing, strict=True), 1):
            with console.status(scene.title):
                results = dict(zip(_WAYS, (future.result() for future in futures), strict=True))
            console.print(f"[bold]{number}. {scene.title}[/bold]")
            for way, result in results.items():
                mark = "[green]right[/green]" if result.is_right else "[red]WRONG[/red]"
                console.print(f"   {way:9}  {mark}  {result.text}")
            told.append((scene, results))
    wrong = {way: sum(not results[way].is_right for _, results in told) for way in _WAYS}
    console.print(
        f"\n[bold]PyMongo wrong in {wrong['PyMongo']} of {len(scenes)}, saferetry in {wrong['saferetry']}[/bold]"
    )
    if report is not None:
        rows = [
            {"scene": scene.play.__name__, "title": scene.title, "right": scene.right}
            | {way: asdict(result) for way, result in results.items()}
            for scene, results in told
        ]
        report.write_text(
            json.dumps(
                {"mongod": version, "pymongo": pymongo.version, "wrong": wrong, "scenes": rows},
                indent=2,
            )
        )
    return wrong["saferetry"]


def play(scene: Scene, way: str, mongod: Mongod) -> Result:
    """Play one scene in a database of its own.

    Args:
        scene: what happens.
        way: "PyMongo" or "saferetry".
        mongod: the server.
    """
    name = f"{scene.play.__name__}_{way}".lower()
    began = time.monotonic()
    error: Exception | None = None
    with Proxy(mongod.port) as network, mongod.direct() as observer:
        shop = Shop(f"{network.uri(name, appName=name)}{scene.options}", way)
        with shop.client:
            try:
                scene.play(shop, network)
            except (PyMongoError, SafeRetryError) as exc:
                error = exc
            network.recover()
        wait_until_idle(observer, name)
        count = scene.count(observer[name])
    is_refusal = isinstance(error, RetryRefusedError)
    text = scene.outcome.format(count=count, times=_TIMES.get(count, f"{count} times"))
    if error:
        text += f"; {'to do it again was refused' if is_refusal else 'the caller got an error'} ({type(error).__name__})"
    return Result(
        count,
        type(error).__name__ if error else None,
        count == scene.right and (error is None or is_refusal),
        text,
        round(time.monotonic() - began, 1),
    )
