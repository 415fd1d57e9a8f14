#!/usr/bin/env bash
# Prints the code blocks under one heading of a page in docs/, and fails if there are none: guide.sh PAGE HEADING
set -euo pipefail

awk -v wanted="$2" '
    /^```/ { is_code = !is_code; next }
    !is_code && sub(/^#+ ([0-9]+\. )?/, "") { heading = $0 }
    is_code && heading == wanted { print; lines++ }
    END { if (!lines) { print FILENAME " has no code under " wanted >"/dev/stderr"; exit 1 } }
' "$(dirname "$0")/../../docs/$1.md"
