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

# use_environment VENV makes a virtual environment with pip and uv, if there is none, and selects it for add_packages.
# uv links files from the user's cache, so another clone gets the same packages in seconds.
use_environment() {
	bin=$1/bin
	"$bin/python" -m pip --version >/dev/null 2>&1 || "${PYTHON:-python3}" -m venv "$1"
	[ -x "$bin/uv" ] || "$bin/python" -m pip install --quiet --disable-pip-version-check uv ||
		missing "could not install uv"
	index
}

# add_packages takes the arguments of uv pip install.
add_packages() {
	"$bin/uv" pip install --python "$bin/python" "$@" || missing "could not install $*"
}
