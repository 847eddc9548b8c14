"""Lets Schemathesis send the bodies in TOML, which the description gives as text."""

import schemathesis

schemathesis.serializer.alias("application/toml", "text/plain")
