"""Prints the median time that onnxruntime takes for one image on one thread, as a line of JSON.

python onnx_speed.py ENCODER.onnx PIXELS
"""

import json
import statistics
import sys
import timeit

import numpy as np
import onnxruntime

options = onnxruntime.SessionOptions()
options.intra_op_num_threads = 1
session = onnxruntime.InferenceSession(sys.argv[1], options, providers=["CPUExecutionProvider"])
pixels = int(sys.argv[2])
inputs = {"images": np.random.default_rng(0).standard_normal((1, 3, pixels, pixels), dtype=np.float32)}
seconds = timeit.repeat(lambda: session.run(None, inputs), number=1, repeat=60)
print(json.dumps({"milliseconds": 1000 * statistics.median(seconds[10:])}))
