name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  package:
    strategy:
      matrix:
        codename: [bookworm, trixie]
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.95-${{ matrix.codename }}
      # The packages are trained in network namespaces, and tested with a failover in a chroot.
      options: --privileged --init
    defaults:
      run:
        shell: bash
    env:
      CODENAME: ${{ matrix.codename }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Compare the tag with the version
        run: |
          package=$(cargo pkgid --locked -p holdfast)
          if [ "v${package##*[@#]}" != "$GITHUB_REF_NAME" ]; then
            echo "::error::the tag $GITHUB_REF_NAME does not match the version in Cargo.toml: $package"
            exit 1
          fi
      - name: Build and test the packages
        run: |
          scripts/package --pgo --test
          mkdir dist
          # This package depends on the DPDK of the Debian release that has built it.
          for file in target/packages/holdfast_*-1_*.deb; do
            name=${file##*/}
            cp "$file" "dist/${name%_*}_${CODENAME}_${name##*_}"
          done
      - name: Add the static build, and the source of the LGPL library that it contains
        if: matrix.codename == 'bookworm'
        working-directory: dist
        run: |
          cp ../target/packages/*{.tar.gz,.rpm,static*.deb,.cdx.json} .
          sed -i 's/^Types: deb$/Types: deb deb-src/' /etc/apt/sources.list.d/debian.sources
          apt-get update -qq
          apt-get source --download-only "$(dpkg-query -W -f='${source:Package}=${source:Version}' libnuma-dev)"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.codename }}
          path: dist
          if-no-files-found: error

  publish:
    needs: package
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    env:
      GH_REPO: ${{ github.repository }}
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true
      - name: Attach the files and their checksums to the release
        run: |
          (cd dist && sha256sum -- *) >SHA256SUMS
          gh release view "$GITHUB_REF_NAME" >/dev/null 2>&1 ||
            gh release create "$GITHUB_REF_NAME" --verify-tag --notes "See CHANGELOG.md."
          gh release upload "$GITHUB_REF_NAME" --clobber dist/* SHA256SUMS
