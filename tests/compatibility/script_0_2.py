"""A 0.2 program that is started as a file, so its record names the file instead of a module: `python script_0_2.py URI`."""

import sys
import uuid

from saferetry import App, MongoClient

app = App("script", database="compatibility")


@app.once(key="month")
def close_month(month):
    return str(uuid.uuid4())


if __name__ == "__main__":
    with MongoClient(sys.argv[1]) as app.client:
        print(close_month("2026-03"))
