#!/usr/bin/env bash
# Copies Maven artifacts and their dependencies to a folder: maven_jars.sh FOLDER GROUP:ARTIFACT:VERSION...
# If two artifacts need different versions of a library, the earlier one wins. So name a logger first.
set -euo pipefail

mkdir -p "$1"
cd "$1"
{
    echo '<project><modelVersion>4.0.0</modelVersion>'
    echo '<groupId>milonga</groupId><artifactId>clients</artifactId><version>1</version><dependencies>'
    for coordinates in "${@:2}"; do
        IFS=: read -r group artifact version <<<"$coordinates"
        echo "<dependency><groupId>$group</groupId><artifactId>$artifact</artifactId><version>$version</version></dependency>"
    done
    echo '</dependencies></project>'
} >pom.xml
mvn -q -B dependency:copy-dependencies -DoutputDirectory=.
