# For scripts that install Python packages with uv, which source this. They end with 77 if that is for want of a network
# only, and with 1 if the fault is ours.
bin=$PWD/build/venv/bin

# uv is to ask the index that pip asks.
index() {
	local url=${PIP_INDEX_URL:-$("$bin/python" -m pip config get global.index-url 2>/dev/null || true)}
	[ -z "$url" ] || export UV_DEFAULT_INDEX=${UV_DEFAULT_INDEX:-$url}
}

# missing ends the script after an installation that has failed; its arguments say what there is none of now.
missing() {
	if "$bin/python" -m pip index versions --retries 0 --timeout 20 --no-cache-dir uv >/dev/null 2>&1; then
		say "$*: see above"
		exit 1
	fi
	say "$*: PyPI cannot be reached"
	exit 77
}

# make_environment VENV [NEWEST] makes a virtual environment with pip. NEWEST, such as 3.13, is the last Python for
# which its packages have builds. If ours is newer, uv finds an older one, or downloads it.
make_environment() {
	local python=${PYTHON:-python3}
	if [ $# = 1 ] || "$python" -c "import sys; sys.exit(sys.version_info.minor > ${2#3.})"; then
		"$python" -m venv "$1"
		return
	fi
	use_environment "$(dirname "${BASH_SOURCE[0]}")/../build/uv"
	"$bin/uv" venv --quiet --clear --seed --no-project --python ">=3.11,<3.$((${2#3.} + 1))" "$1" ||
		missing "could not get a Python from 3.11 to $2"
}

# use_environment VENV [NEWEST] makes a virtual environment with uv, if there is none, and selects it for add_packages.
# uv links files from the user's cache, so another clone gets the same packages in seconds.
use_environment() {
	"$1/bin/python" -m pip --version >/dev/null 2>&1 || make_environment "$@"
	bin=$1/bin
	[ -x "$bin/uv" ] || "$bin/python" -m pip install --quiet --disable-pip-version-check uv ||
		missing "could not install uv"
	index
}

# add_packages takes the arguments of uv pip install.
add_packages() {
	"$bin/uv" pip install --python "$bin/python" "$@" || missing "could not install $*"
}
