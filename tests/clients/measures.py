"""Prints spread and effective rank of the features in a .npy file, as the manual defines them."""

import sys

import numpy as np

features = np.load(sys.argv[1]).astype(np.float64)
unit = features / np.linalg.norm(features, axis=1, keepdims=True)
singular = np.linalg.svd(features, compute_uv=False)
shares = singular[singular > 0] / singular.sum()
print(np.sqrt(1 - (unit @ unit.T).mean()), np.exp(-(shares * np.log(shares)).sum()))
