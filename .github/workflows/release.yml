# A tag vX.Y.Z publishes the images and the chart to the registry that the repository's variable REGISTRY names, as
# HOST/PATH. The wheel, the chart and the manifests are attached to a GitHub release. See CONTRIBUTING.md, "Releases".
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  REGISTRY: ${{ vars.REGISTRY }}

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check the tag, the changelog and the registry
        run: |
          fail() { echo "::error::$1"; exit 1; }
          version=$(make --silent version)
          [ "$GITHUB_REF_NAME" = "v$version" ] || fail "the tag is $GITHUB_REF_NAME, but pyproject.toml and the commit give $version"
          grep -q "^## $version ([0-9-]*)$" CHANGELOG.md || fail "give CHANGELOG.md the heading: $version (YYYY-MM-DD)"
          [[ "$REGISTRY" =~ ^[^A-Z/]+/[^A-Z]+$ ]] || fail "set the repository's variable REGISTRY to HOST/PATH, in lower case"

  ci:
    needs: check
    uses: ./.github/workflows/ci.yml

  kubernetes:
    needs: check
    uses: ./.github/workflows/kubernetes.yml

  images:
    needs: [ci, kubernetes]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    permissions:
      contents: read
      packages: write
    strategy:
      matrix:
        image: [ingress, router, catalog, worker, worker-cuda, worker-vllm, etcd, minio]
    env:
      IMAGES: ${{ matrix.image }}
    steps:
      - name: Make room for the CUDA libraries
        if: startsWith(matrix.image, 'worker-')
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup /opt/hostedtoolcache
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: make images ARGS="--label org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
      - name: Push the image
        run: |
          docker login "${REGISTRY%%/*}" --username "$LOGIN" --password-stdin <<< "$PASSWORD"
          docker push "$(make image-names)"
        env:
          LOGIN: ${{ vars.REGISTRY_USER || github.actor }}
          PASSWORD: ${{ vars.REGISTRY_USER == '' && github.token || secrets.REGISTRY_PASSWORD }}

  # This comes last, so that a published chart never names a missing image.
  release:
    needs: images
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make dist
      - name: Push the chart
        run: |
          helm=$(.venv/bin/python -m segue_cli.embedded.binaries helm)
          "$helm" registry login "${REGISTRY%%/*}" --username "$LOGIN" --password-stdin <<< "$PASSWORD"
          "$helm" push dist/segue-*.tgz "oci://$REGISTRY/charts"
        env:
          LOGIN: ${{ vars.REGISTRY_USER || github.actor }}
          PASSWORD: ${{ vars.REGISTRY_USER == '' && github.token || secrets.REGISTRY_PASSWORD }}
      - name: Create the release
        run: |
          changelog=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md
          gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --notes "See the [changelog]($changelog)."
        env:
          GH_TOKEN: ${{ github.token }}
