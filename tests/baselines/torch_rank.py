"""Prints the effective rank (RankMe, arXiv 2210.02885) of a file that `m2t features` wrote, as a line of JSON."""

import json
import sys

import numpy as np
import torch

singular = torch.linalg.svdvals(torch.from_numpy(np.load(sys.argv[1])).double())
entropy = torch.special.entr(singular / singular.sum()).sum()
print(json.dumps({"effective_rank": float(entropy.exp())}))
