# shellcheck shell=bash
# Named, timed steps. A script defines the function `steps`, which calls `step NAME COMMAND...` for each, and ends with
# `run_steps "$@"`. Its arguments name the steps to run, by default all of them; `--list` only prints them.
# A failed step stops no other, and is never repeated. This file must work with the bash 3.2 of macOS.

# The status with which a step says that it cannot run here. make never exits with it.
NOT_RUN=77

BIN=${VENV:-.venv}/bin

step() { "$action" "$@"; }

print_step() { printf '%-20s %s\n' "$1" "${*:2}"; }

time_step() {
  local name=$1 started=$SECONDS outcome line
  shift
  [[ -z $chosen || " $chosen " == *" $name "* ]] || return 0
  printf '\n==> %s: %s\n' "$name" "$*"
  (set -e; "$@") | tee "$output"
  case ${PIPESTATUS[0]} in
    0) outcome=passed ;;
    "$NOT_RUN") outcome="NOT RUN" ;;
    *) outcome=FAILED failed="$failed $name" errors="$errors$(errors_of_tests)"$'\n' ;;
  esac
  line=$(printf '%-20s %6d s  %s' "$name" $((SECONDS - started)) "$outcome")
  echo "<== $line"
  summary="$summary$line"$'\n'
}

# errors_of_tests prints where and why the step's tests failed, which is hard to find in the output of a whole run.
errors_of_tests() {
  grep -E '^(E {3,11}[^ ]|tests/[^ ]+\.py:[0-9]+:|(FAILED|ERROR) tests/)' "$output" | tail -n 12
}

run_steps() {
  local action=print_step chosen="$*" failed="" errors="" summary="" output list name
  list=$(steps)
  if [[ $chosen == --list ]]; then
    echo "$list"
    return
  fi
  for name in "$@"; do
    if [[ $'\n'$list != *$'\n'"$name "* ]]; then
      printf 'There is no step "%s". The steps are:\n%s\n' "$name" "$list" >&2
      return 2
    fi
  done
  trap 'exit 130' INT
  action=time_step
  output=$(mktemp)
  steps
  rm "$output"
  printf '\n%s%-20s %6d s\n' "$summary" "in all" "$SECONDS"
  if [[ -n $failed ]]; then
    echo "${errors}Failed:$failed" >&2
    return 1
  fi
}

# last_release prints the commit of the last release.
last_release() {
  "$BIN/python" -c '
from tests.compatibility.upgrade.releases import COMMITS, LAST
print(COMMITS[LAST])'
}

# with_history COMMAND... runs a command that needs the last release from the git history, unless the checkout lacks it.
with_history() {
  local commit
  make --silent mongod
  commit=$(last_release)
  if ! git cat-file -e "$commit:src" 2>/dev/null; then
    echo "WARNING: this checkout lacks the release in commit $commit. Get it with: git fetch --unshallow" >&2
    return "$NOT_RUN"
  fi
  "$@"
}

# test_client [VARIABLE=VALUE...] runs the tests that depend most on the driver's version.
test_client() {
  make pytest WORKERS=2 "$@" PYTEST_ARGS="tests/client/test_client.py tests/client/driver tests/client/retry/test_lost_replies.py \
tests/client/retry/test_explicit_sessions.py tests/engine/transaction/test_replay.py tests/tools/rerun_plugin/test_rerunner.py"
}

# test_rolling_deploy [VARIABLE=VALUE...] runs the last release beside this one, and a downgrade.
test_rolling_deploy() {
  with_history make test-kafka MARKS=history WORKERS=3 PYTEST_ARGS=tests/compatibility/upgrade "$@"
}

# on_python VERSION ARGUMENT... runs make on a Python from conda-forge. Each keeps its environment in .out/venv-VERSION.
on_python() {
  local version=$1 python=.out/python-$1/bin/python
  shift
  make "$python" && make --keep-going "$@" PYTHON="$python" VENV=".out/venv-$version"
}
