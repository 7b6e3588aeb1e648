"""Uses the Python module as its users do.

client.py names   prints the module's functions and parameters, one on a line
client.py read    reads what a release stored in the present folder
"""

import inspect
import json
import sys
from pathlib import Path

# Keeps the clone free of bytecode.
sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).parents[2] / "python"))
import m2t  # noqa: E402


def names() -> None:
    for name in m2t.__all__:
        print(f"python m2t.{name}")
        member = getattr(m2t, name)
        describe(name, member)
        if inspect.isclass(member):
            for attribute in {*vars(member), *inspect.get_annotations(member)}:
                if not attribute.startswith("_"):
                    print(f"python m2t.{name}.{attribute}")
                    describe(f"{name}.{attribute}", vars(member).get(attribute))


def describe(name: str, member: object) -> None:
    if not inspect.isfunction(member):
        return
    parameters = inspect.signature(member).parameters.values()
    required = [parameter.name for parameter in parameters if parameter.default is parameter.empty]
    print(f"python m2t.{name} requires ({', '.join(required)})")
    for position, parameter in enumerate(parameters):
        place = "by name" if parameter.kind is parameter.KEYWORD_ONLY else f"at {position}"
        print(f"python m2t.{name} takes {parameter.name} {place}")


def read() -> None:
    import torch
    from safetensors.torch import load_file

    weights = load_file("encoder.safetensors")
    for file in ("encoder.safetensors", "encoder.pth"):
        encoder = m2t.load_encoder(file)
        torch.testing.assert_close(dict(encoder.state_dict()), weights, rtol=0, atol=0)
        assert encoder(torch.rand(3, 3, 32, 32)).shape == (3, len(weights["layer4.1.bn2.weight"]))
    lines = Path("outputs/finished/metrics.jsonl").read_text().splitlines()
    assert m2t.read_metrics("outputs/finished")["loss"] == [json.loads(line)["loss"] for line in lines]


if __name__ == "__main__":
    {"names": names, "read": read}[sys.argv[1]]()
