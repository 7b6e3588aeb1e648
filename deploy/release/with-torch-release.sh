#!/bin/sh
# Prints a file with the release of torch, without its patch number, in place of the word TORCH_RELEASE.
set -eu

release=$(sed -n 's/^torch==\([0-9]*\.[0-9]*\)\..*/\1/p' "$(dirname "$0")/../requirements/torch.txt")
sed "s/TORCH_RELEASE/$release/" "$1"
