# tests/task release ARCHITECTURE
#
# Tests the files that dist/release has written to target/publish for one architecture. Needs root, Rust, the packages that
# the job `verify` in .github/workflows/release.yml installs, and for x86_64 also Docker Engine.
cpu=${1-}
version=$(sed -nE 's/^version = "(.*)"/\1/p' Cargo.toml | head -1)
publish=target/publish
binary=$publish/serfling-$version-$cpu
[ -f "$binary" ] || fail "$binary does not exist; build it with: dist/release ${cpu:-ARCHITECTURE}"
read -r _ _ _ _ openwrt debian < <(grep "^$cpu " dist/release)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

step "contents"
(cd $publish && sha256sum --check --quiet SHA256SUMS)
grep -q . $publish/NOTES.md || fail "CHANGELOG.md has no section for version $version"
# The release page renders every line break, so only a list item, a table row or code may follow another line directly.
awk '/^ *```/ { code = !code } !code && previous && !/^ *([-*] |[0-9]+\. |[#|]|```|$)/ { print; exit 1 } { previous = /^ *[^ #`]/ }' \
  $publish/NOTES.md || fail "NOTES.md has a line break within a paragraph"
tar -xzOf "$binary.tar.gz" "serfling-$version/serfling" | cmp - "$binary"

tar -xzf "$publish/serfling_${version}_$openwrt.ipk" -C "$work"
tar -xzOf "$work/data.tar.gz" ./usr/bin/serfling | cmp - "$binary"
# opkg compares this size with the free space. If the size is too small, opkg fills the flash with a truncated binary.
size=$(tar -xzOf "$work/control.tar.gz" ./control | sed -n 's/^Installed-Size: //p')
[ $((size / $(stat -c %s "$binary"))) = 1 ] || fail "the OpenWrt package does not state its size in bytes: $size"
# sysupgrade erases the files that a package does not list, and the router would come back alone and unencrypted.
[ "$(tar -xzOf "$work/data.tar.gz" ./lib/upgrade/keep.d/serfling)" = /etc/serfling/ ] || fail "sysupgrade would erase the state"
passed "the checksums, the notes, the archive and the OpenWrt package are correct"

tests/task binary "$binary"
[ "$debian" != - ] || exit 0

step "container image and Debian package"
image=$publish/serfling-$version-container-$debian.tar
tar -xf "$image" -C "$work"
tar -xzOf "$work/layer.tar" ./usr/bin/serfling | cmp - "$binary"
# A directory that is mounted on /etc/serfling hides whatever the image has there.
tar -tzf "$work/layer.tar" ./etc | diff - <(printf './etc/%s\n' '' serfling/ serfling.json)
package=$publish/serfling_${version}_$debian.deb
require lintian
# The maintainer has no address before the first release. `cargo test --test repository release` requires one.
lintian --profile debian --fail-on error --suppress-tags malformed-contact "$package"
# The package has its own binary, which needs glibc.
dpkg-deb --extract "$package" "$work/package"
mv "$work/package/usr/bin/serfling" "$work/debian-$cpu"
tests/task binary "$work/debian-$cpu"
[ "$cpu" = x86_64 ] || exit 0

tests/task container "$image"
# A download has no execute permission.
chmod +x "$binary"
tests/task manifests "$binary"
tests/task systemd "$package"
tests/task systemd "$binary.tar.gz"
