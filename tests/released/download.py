"""Copies all objects of a bucket to a folder.

Usage: download.py BUCKET DIR, with AWS_ENDPOINT_URL and the keys in the environment.
"""

import os
import sys
from pathlib import Path

import boto3


def main(bucket: str, folder: Path) -> None:
    store = boto3.resource("s3", endpoint_url=os.environ["AWS_ENDPOINT_URL"], region_name="us-east-1")
    for found in store.Bucket(bucket).objects.all():
        file = folder / found.key
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(found.get()["Body"].read())


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
