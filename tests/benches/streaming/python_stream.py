"""The functions of `bench python-stream`. As a program, it is the plain loop that they are compared with."""

import json
import sys


def enrich(event):
    return {
        "user": event["user"].upper(),
        "section": event["path"].split("/")[1],
        "cents": round(event["price"] * event["quantity"] * 100),
    }


def select(event):
    if event["id"] % 10 == 0:
        return {"user": event["user"], "section": event["path"], "cents": event["quantity"]}
    return None


def explode(event):
    return [{"user": event["user"], "section": part, "cents": event["id"]} for part in event["path"][1:].split("/")]


def main(function, path):
    with open(path, encoding="utf-8") as lines:
        for line in lines:
            function(json.loads(line))


if __name__ == "__main__":
    main(globals()[sys.argv[1]], sys.argv[2])
