"""Reads each key on standard input with the Python client, and prints one line of JSON for it."""

import json
import sys

import holdfast

with holdfast.Client(sys.argv[2:], timeout=float(sys.argv[1])) as client:
    for line in sys.stdin:
        try:
            answer = client.get(line.strip()).answer
            value = answer.value and answer.value.decode()
            result = {"value": value, "stored": answer.stored, "state": answer.state.name}
        except holdfast.Error as error:
            result = {"error": str(error)}
        print(json.dumps(result), flush=True)
