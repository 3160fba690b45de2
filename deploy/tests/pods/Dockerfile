# Stand-ins for the base images of deploy/Dockerfile. scripts/images.sh builds them, and mounts Go and vLLM's packages from the host.

# A pod's sandbox only has to sleep.
FROM scratch AS pause
COPY pause /pause
ENTRYPOINT ["/pause"]

FROM scratch AS debian
ADD debian.tar /
COPY host.crt /etc/host.crt
ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin SSL_CERT_FILE=/etc/host.crt PIP_CERT=/etc/host.crt

FROM debian AS golang
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev
ENV PATH=/usr/local/go/bin:$PATH GOPATH=/go GOCACHE=/go/cache

# It has no compiler, so a pod starts only if the image has the compiled adapter. Pods mount /vllm too.
FROM debian AS vllm
RUN apt-get update && apt-get install -y --no-install-recommends python3-venv libnuma1 libgomp1 util-linux && python3 -m venv /venv
RUN rm -r /venv/lib/python3.11/site-packages/* \
    && find /vllm -mindepth 1 -maxdepth 1 ! -name '*serry*' ! -name __pycache__ -exec ln -s -t /venv/lib/python3.11/site-packages {} +
ENV PATH=/venv/bin:$PATH
