#!/bin/bash
# Runs the models in sequence, and reports unexpected results. See README.md.
cd "$(dirname "$0")" || exit
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
failed=0
row() { # arguments: expected result, model, instance, options
  local expected=$1 model=$2 instance=$3 found
  shift 3
  # shellcheck disable=SC2086
  g++ -O2 -std=c++20 $instance "$model.cpp" -o "$work/model" || exit
  found=$("$work/model" "$@" 2>/dev/null)
  head -1 <<<"$found"
  [[ $(head -1 <<<"$found") == *": $expected"* ]] || { failed=1; echo "  EXPECTED: $expected"; tail -n +2 <<<"$found"; }
}
if [[ $1 == large ]]; then
  row holds layers "-DT=4 -DL=2" live
  row holds layers "-DT=3 -DL=3 -DW=2" live
  row holds layers "-DN=5 -DT=3 -DL=2" live
  row holds layers "-DN=7 -DF=2 -DT=2 -DL=2" live
  for first in abcdg abcd abc; do row holds members "-DT=2" $first; done
  row holds members "-DT=2" abd rekey
  row holds members "-DT=2" abcd restore
  exit $failed
fi
# All rules in place.
row holds direct "-DT=2 -DL=1"
row holds layers "-DT=3 -DL=2" live
row holds layers "-DN=5 -DT=3 -DL=1" live
row holds layers "-DN=6 -DT=3 -DL=1" live
row holds layers "-DN=7 -DF=2 -DT=4 -DL=1" live
# One rule removed at a time.
for rule in no-votes no-compare no-base replaces forgets signs-late one-phase old-leader; do
  row FORK direct "-DT=2 -DL=1" $rule
done
for rule in no-votes no-compare no-base replaces forgets one-phase; do row FORK layers "-DT=3 -DL=2" $rule; done
row "TWO LEADERS" layers "-DT=3 -DL=2" votes-twice
row STUCK layers "-DT=3 -DL=2" live mark-moves
row FORK members "-DT=1" abcdg unnamed
row holds members "-DT=1"
# A member that has lost its state. Among five, the quorums overlap enough even without abstention.
row holds members "-DT=1" abd rekey
row FORK members "-DT=1" abd rekey any-key
row holds members "-DT=1 -DNODES=6" abcde restore
row FORK members "-DT=1 -DNODES=6" abcde restore no-abstention
# Documented limits: a replaced key counts until the next change, and three voters tolerate no Byzantine one.
row FORK members "-DT=1" abd rekey old-key
row FORK members "-DT=1" abd restore
# Too small a quorum, and too many Byzantine nodes.
row FORK layers "-DN=5 -DT=2 -DL=1" majority forks
row FORK layers "-DN=4 -DF=2 -DT=2 -DL=1" forks
row FORK layers "-DN=3 -DT=2 -DL=1" forks
row holds layers "-DN=5 -DF=2 -DT=3 -DL=2"
# Rules that are not needed while the membership is fixed.
row holds direct "-DT=2 -DL=1" learn no-mute
row holds layers "-DT=3 -DL=2" forgets through
exit $failed
