#!/bin/sh
# Lays out finished programs as all packages have them: without debug information and without the builder's paths of
# libraries, and the trainer behind its launcher.
#
#   deploy/release/lay-out.sh PROGRAMS FOLDER
set -eu

programs=$1 files=$2 here=$(dirname "$0")
mkdir -p "$files/bin" "$files/libexec/m2t"
for program in bin/m2t bin/m2t-coordinator bin/m2t-worker libexec/m2t/m2t-trainer; do
    strip -o "$files/$program" "$programs/${program##*/}"
    patchelf --remove-rpath "$files/$program"
done
"$here/with-torch-release.sh" "$here/m2t-trainer.sh" >"$files/bin/m2t-trainer"
chmod 755 "$files/bin/m2t-trainer"
