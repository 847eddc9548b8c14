"""The function of `words.toml`."""


def split(record):
    for word in record["line"].split():
        yield {"word": word, "n": record["n"]}
