#!/bin/sh
# Usage: stamp.sh VERSION, in the repository's root.
# Print what tells this checkout's build from others of that version, or nothing if it is the release itself:
# gCOMMIT, and then .dHASH if the images' sources have uncommitted changes.
set -eu
[ -e .git ] || exit 0
sources="pyproject.toml requirements.lock libs services cli k8s/images"

commit=$(git rev-parse HEAD)
changes=$(
  git diff-index --patch --binary HEAD -- $sources
  git ls-files --others --exclude-standard -- $sources | while read -r file; do
    echo "$file $(git hash-object -- "$file")"
  done
)
if [ -n "$changes" ]; then
  printf 'g%.10s.d%.8s\n' "$commit" "$(printf '%s' "$changes" | git hash-object --stdin)"
elif [ -z "$(git tag --points-at HEAD --list "v$1")" ]; then
  printf 'g%.10s\n' "$commit"
fi
