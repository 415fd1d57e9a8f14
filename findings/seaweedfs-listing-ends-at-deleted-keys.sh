#!/usr/bin/env bash
# In a bucket with versioning, SeaweedFS leaves live objects out of a listing, and says that the listing is complete. Deleted keys count
# against the size of a page, and a page that is not full passes for the last. So ten deletions hide all later pages, and a log that has deleted
# its oldest thousand or so segments looks empty. The objects can still be read by name. Without versioning, the listings are complete.
#
# Seen with SeaweedFS 4.18, for 1,040 keys in one folder, with the paginator of ListObjectsV2 and its default page size:
#   plain, the first 10 deleted: 1030 of 1030 listed
#   plain, the first 1010 deleted: 30 of 30 listed
#   versioned, the first 10 deleted: 992 of 1030 listed
#   versioned, the first 1010 deleted: 0 of 30 listed
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill -KILL "$server"; wait 2>/dev/null; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --root-prefix "$folder/conda" --prefix "$folder/programs" --channel conda-forge seaweedfs=4.18 >installed
python3 -m venv venv
venv/bin/pip install --quiet --no-compile boto3==1.45.11 botocore==1.45.11

export AWS_ACCESS_KEY_ID=example AWS_SECRET_ACCESS_KEY=example AWS_DEFAULT_REGION=us-east-1 AWS_ENDPOINT_URL=http://127.0.0.1:17503
mkdir data
programs/bin/weed server -dir=data -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.raftHashicorp -volume.max=100 -s3 -s3.port.iceberg=0 \
    -master.port=17500 -volume.port=17501 -filer.port=17502 -s3.port=17503 >log 2>&1 &
server=$!
curl --silent --output /dev/null --retry 90 --retry-delay 1 --retry-connrefused --max-time 10 "$AWS_ENDPOINT_URL"

timeout 180 venv/bin/python - <<'PYTHON'
import boto3

s3 = boto3.client("s3")
keys = [f"log/{number:04}" for number in range(1040)]
seen = []
for bucket in "plain", "versioned":
    s3.create_bucket(Bucket=bucket)
    if bucket == "versioned":
        s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    for key in keys:
        s3.put_object(Bucket=bucket, Key=key, Body=b"record")
    for start, end in (0, 10), (10, 1010):
        assert "Errors" not in s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": key} for key in keys[start:end]]})
        pages = list(s3.get_paginator("list_objects_v2").paginate(Bucket=bucket, Prefix="log/", Delimiter="/"))
        assert not pages[-1]["IsTruncated"]
        assert s3.get_object(Bucket=bucket, Key=keys[-1])["Body"].read() == b"record"
        seen.append(sum(len(page.get("Contents", [])) for page in pages))
        print(f"{bucket}, the first {end} deleted: {seen[-1]} of {len(keys) - end} listed")
assert seen == [1030, 30, 992, 0], "this has changed"
PYTHON
