# Runs packages/release for a tag, whose head says how to make a release. The image and the chart go
# to this repository's container registry, and all files to its release page.
# Each architecture is built on its own runner, after CI has passed for the tag.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

env:
  # As in the Dockerfile.
  RUST_VERSION: "1.100"

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  build:
    needs: ci
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - name: Install Rust
        run: |
          rustup toolchain install "$RUST_VERSION" --profile minimal --no-self-update \
            --component llvm-tools
          rustup default "$RUST_VERSION"

      # A registry takes only names in lower case.
      - name: Build
        run: |
          packages/release --tag "$GITHUB_REF_NAME" --image "ghcr.io/${GITHUB_REPOSITORY,,}" \
            --out "$RUNNER_TEMP/release"

      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.architecture }}
          path: ${{ runner.temp }}/release

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: ${{ runner.temp }}/built

      - name: Name the image and the version
        run: |
          echo "IMAGE=ghcr.io/${GITHUB_REPOSITORY,,}" >> "$GITHUB_ENV"
          echo "VERSION=${GITHUB_REF_NAME#v}" >> "$GITHUB_ENV"

      # Only amd64 builds the chart and the wheel.
      - name: Join the files of both architectures
        working-directory: ${{ runner.temp }}
        run: |
          mv built/amd64 release
          mv built/arm64/*arm64* release
          cd release
          sha256sum -- larder* > SHA256SUMS

      - name: Publish the image and the chart
        working-directory: ${{ runner.temp }}/release
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          for architecture in amd64 arm64; do
            docker load --input "larder-$VERSION-image-$architecture.tar.gz"
            docker tag "$IMAGE:$VERSION" "$IMAGE:$VERSION-$architecture"
            docker push "$IMAGE:$VERSION-$architecture"
          done
          docker manifest create "$IMAGE:$VERSION" "$IMAGE:$VERSION"-{amd64,arm64}
          docker manifest push "$IMAGE:$VERSION"
          helm push "larder-$VERSION.tgz" "oci://$IMAGE/charts"

      # This comes last, so that a release page never names an image that is missing.
      - name: Publish the release page
        working-directory: ${{ runner.temp }}/release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          tree=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME
          sed -i "s|](docs/|]($tree/docs/|g" NOTES.md
          echo "Image: \`$IMAGE:$VERSION\`. Chart: \`oci://$IMAGE/charts/larder\`." >> NOTES.md
          flags=(--repo "$GITHUB_REPOSITORY" --verify-tag --title "Larder $VERSION")
          [[ $VERSION != *-* ]] || flags+=(--prerelease)
          gh release create "$GITHUB_REF_NAME" "${flags[@]}" --notes-file NOTES.md \
            larder* SHA256SUMS
