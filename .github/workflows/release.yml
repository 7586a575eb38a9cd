# Runs packages/release for a tag, whose head says how to make a release. The image and the chart go
# to this repository's container registry, and all files to its release page. They are for amd64.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

env:
  # As in the Dockerfile.
  RUST_VERSION: "1.88"

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    permissions:
      contents: write
      packages: write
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
      - name: Name the image and the version
        run: |
          echo "IMAGE=ghcr.io/${GITHUB_REPOSITORY,,}" >> "$GITHUB_ENV"
          echo "VERSION=${GITHUB_REF_NAME#v}" >> "$GITHUB_ENV"

      - name: Build
        run: packages/release --tag "$GITHUB_REF_NAME" --image "$IMAGE" --out "$RUNNER_TEMP/release"

      - name: Publish the image and the chart
        working-directory: ${{ runner.temp }}/release
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          docker push "$IMAGE:$VERSION"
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
