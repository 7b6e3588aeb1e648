"""The published two views of large JPEG files, with Pillow's reduced decoding. Usage: pillow_camera.py DIR."""

import json
import sys
import time
from pathlib import Path

from PIL import Image
from pillow_views import view

REDUCE_TO = 384

files = sorted(Path(sys.argv[1]).rglob("*.jpg"))
start = time.process_time()
for file in files:
    opened = Image.open(file)
    opened.draft("RGB", (REDUCE_TO, REDUCE_TO))
    picture = opened.convert("RGB")
    view(picture, 1.0, 0.0)
    view(picture, 0.1, 0.2)
print(json.dumps({"median": len(files) / (time.process_time() - start)}))
