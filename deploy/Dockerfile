# Image with the flyq command. Build it from the repository root:
#
#   docker build -f deploy/Dockerfile -t flyq .
#   docker build -f deploy/Dockerfile -t flyq --build-arg DIST=dist .
#   docker build -f deploy/Dockerfile -t flyq --build-arg BASE=debian-with-gcc --build-arg WHEELS=wheels .
#
# With DIST, the image installs the wheel that `make release` put there. Otherwise it builds one from the source.
# BASE is any image with Python 3.11 or newer and venv. Dependencies are pinned by hash in requirements.txt.
# For an offline build, set WHEELS to a directory of packages in the build context. Populate it with
# pip download --no-deps -d wheels -r deploy/requirements.txt, and again with -r deploy/requirements-build.txt.
# If BASE lacks nc or bash, add Debian's packages of them (netcat-openbsd, bash) and of their missing dependencies.
ARG BASE=
# Without DIST, this image needs a C compiler and the Python headers. Its Python must be the same as in BASE.
ARG BUILD_BASE=${BASE:-python:3.12}

FROM ${BUILD_BASE} AS build
ARG WHEELS=
COPY . /build
WORKDIR /build
RUN mkdir /debs && for deb in ${WHEELS:+$WHEELS/*.deb}; do [ ! -e "$deb" ] || cp "$deb" /debs; done
RUN from=${WHEELS:+--no-index --find-links $WHEELS} \
    && python3 -m venv /opt/build && python3 -m venv --without-pip /opt/flyq \
    && /opt/build/bin/pip install --no-cache-dir --no-compile --require-hashes $from -r deploy/requirements-build.txt \
    && /opt/build/bin/pip wheel --no-cache-dir --no-build-isolation --require-hashes $from -w /wheels -r deploy/requirements.txt
ARG DIST=
# With COMPILE=0 the core is interpreted, and the accelerator is built only if there is a C compiler.
ARG COMPILE=1
RUN FLYQ_COMPILE=$COMPILE /opt/build/bin/pip wheel --no-deps --no-build-isolation --no-index -w /wheels \
        $(if [ -n "$DIST" ]; then echo --only-binary :all: --find-links $DIST flyq; else echo .; fi) \
    && /opt/build/bin/pip --python /opt/flyq install --no-cache-dir --no-index --find-links /wheels 'flyq[schema,cloud]' \
    && /opt/flyq/bin/flyq --version && cat deploy/healthcheck.py > /opt/flyq/healthcheck.py
RUN [ -z "$DIST" ] || /opt/flyq/bin/python -I -c 'from flyq.host import accelerator; assert accelerator.ENABLED' \
    || { echo "$DIST has no wheel with the accelerator for $(python3 --version) on this platform" >&2; exit 1; }
RUN [ "$COMPILE" = 0 ] || /opt/flyq/bin/python -I -c 'import flyq_core__mypyc' \
    || { echo "the wheel lacks the compiled core; use one from make release, or set COMPILE=0" >&2; exit 1; }

FROM ${BASE:-python:3.12-slim}
ARG WHEELS=
COPY --from=build /debs /tmp/image/debs
COPY deploy/image/packages.sh /tmp/image/
RUN sh /tmp/image/packages.sh /tmp/image/debs "$WHEELS" && rm -r /tmp/image
COPY --from=build /opt/flyq /opt/flyq
COPY deploy/image /tmp/image
RUN sh /tmp/image/install.sh && rm -r /tmp/image
ENV PATH=/opt/flyq/bin:$PATH PYTHONUNBUFFERED=1 KAFKA_HOME=/opt/kafka
USER 10001:10001
WORKDIR /var/lib/flyq
VOLUME /var/lib/flyq
EXPOSE 7171 7172 7173 9092
# The start period allows for recovering a large volume. The first success ends it.
HEALTHCHECK --interval=5s --timeout=10s --start-period=10m CMD ["/opt/flyq/bin/python", "-IS", "/opt/flyq/healthcheck.py"]
# SIGTERM shuts down gracefully: leadership moves to other brokers and all data is flushed
STOPSIGNAL SIGTERM
# Runs flyq, or another program such as sh; see docs/reference/image.md.
ENTRYPOINT ["/opt/flyq/entrypoint"]
# Uses /var/lib/flyq/flyq.toml if it exists, and otherwise the KAFKA_* variables; see docs/guides/containers.md.
CMD ["serve", "--kafka-environment"]
