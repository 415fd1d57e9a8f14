#!/usr/bin/env bash
# An object that was written before its bucket got versioning stays in SeaweedFS's listings after it is deleted, although it cannot be read.
# So a reader that lists the segments of a log finds one that seems lost, and a cleaner finds the same one in every round.
#
# Seen with SeaweedFS 4.18, after deleting one object from before versioning and one from after:
#   log/before: get: NoSuchKey, listed: True
#   log/after: get: NoSuchKey, listed: False
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill -KILL "$server"; wait 2>/dev/null; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --root-prefix "$folder/conda" --prefix "$folder/programs" --channel conda-forge seaweedfs=4.18 >installed
python3 -m venv venv
venv/bin/pip install --quiet --no-compile boto3==1.45.11 botocore==1.45.11

export AWS_ACCESS_KEY_ID=example AWS_SECRET_ACCESS_KEY=example AWS_DEFAULT_REGION=us-east-1 AWS_ENDPOINT_URL=http://127.0.0.1:17513
mkdir data
programs/bin/weed server -dir=data -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.raftHashicorp -volume.max=100 -s3 -s3.port.iceberg=0 \
    -master.port=17510 -volume.port=17511 -filer.port=17512 -s3.port=17513 >log 2>&1 &
server=$!
curl --silent --output /dev/null --retry 90 --retry-delay 1 --retry-connrefused --max-time 10 "$AWS_ENDPOINT_URL"

timeout 180 venv/bin/python - <<'PYTHON'
import boto3

s3 = boto3.client("s3")
s3.create_bucket(Bucket="logs")
s3.put_object(Bucket="logs", Key="log/before", Body=b"record")
s3.put_bucket_versioning(Bucket="logs", VersioningConfiguration={"Status": "Enabled"})
s3.put_object(Bucket="logs", Key="log/after", Body=b"record")
seen = []
for key in "log/before", "log/after":
    s3.delete_object(Bucket="logs", Key=key)
    try:
        answer = s3.get_object(Bucket="logs", Key=key)["Body"].read()
    except s3.exceptions.NoSuchKey:
        answer = "NoSuchKey"
    listed = any(it["Key"] == key for it in s3.list_objects_v2(Bucket="logs", Prefix="log/").get("Contents", []))
    print(f"{key}: get: {answer}, listed: {listed}")
    seen.append((answer, listed))
assert seen == [("NoSuchKey", True), ("NoSuchKey", False)], "this has changed"
PYTHON
