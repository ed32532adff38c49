#!/usr/bin/env bash
# Packs compiled binaries into the release artifacts and the image's build context. `cargo xtask dist` runs this script
# in the repository root, after it has put the client's wheel into OUT and the dependencies' licences into BINARIES.
set -euo pipefail
if (($# != 6)); then
    echo "usage: $0 VERSION TARGET BINARIES CA_BUNDLE OUT IMAGE" >&2
    exit 2
fi
version=$1 target=$2 binaries=$3 ca_bundle=$4 out=$5 image=$6
programs=("$binaries"/{annulus,kvctl,annulus-harness})

# Owners, modes and times do not depend on who runs the build, or when.
umask 022
export LC_ALL=C
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT

# Packs the directory $2 in $1 as the file $3.
pack() {
    tar --create --directory "$1" --sort=name --owner=0 --group=0 --numeric-owner --mode=u=rwX,go=rX,a-s \
        --mtime="@$SOURCE_DATE_EPOCH" "$2" | gzip -9n >"$out/$3"
}

# The archive.
name=annulus-$version-$target
archive=$stage/$name
install -D -t "$archive" "${programs[@]}"
install -m 644 -t "$archive" LICENSE "$binaries/THIRD-PARTY-NOTICES" deploy/annulus.service deploy/annulus.toml
mkdir "$archive/completions"
"$binaries/kvctl" completions bash >"$archive/completions/kvctl.bash"
"$binaries/kvctl" completions zsh >"$archive/completions/_kvctl"
"$binaries/kvctl" completions fish >"$archive/completions/kvctl.fish"
pack "$stage" "$name" "$name.tar.gz"

# The Debian package.
deb=$stage/deb
doc=$deb/usr/share/doc/annulus
architecture=$(dpkg --print-architecture)
install -D -t "$deb/usr/bin" "${programs[@]}"
install -D -t "$deb/DEBIAN" deploy/debian/{postinst,prerm,postrm}
install -D -m 644 deploy/annulus.toml "$deb/etc/annulus/annulus.toml"
install -D -m 644 deploy/debian/needrestart.conf "$deb/etc/needrestart/conf.d/annulus.conf"
install -D -m 644 deploy/debian/lintian-overrides "$deb/usr/share/lintian/overrides/annulus"
install -D -m 644 deploy/debian/copyright "$doc/copyright"
install -D -m 644 "$archive/completions/kvctl.bash" "$deb/usr/share/bash-completion/completions/kvctl"
install -D -m 644 -t "$deb/usr/share/zsh/vendor-completions" "$archive/completions/_kvctl"
install -D -m 644 -t "$deb/usr/share/fish/vendor_completions.d" "$archive/completions/kvctl.fish"
mkdir -p "$deb/usr/lib/systemd/system"
sed 's|/usr/local/bin/|/usr/bin/|' deploy/annulus.service >"$deb/usr/lib/systemd/system/annulus.service"
gzip -9n <"$archive/THIRD-PARTY-NOTICES" >"$doc/THIRD-PARTY-NOTICES.gz"
gzip -9n <CHANGELOG.md >"$doc/changelog.gz"
printf 'annulus (%s-1) stable; urgency=medium\n\n  * Release %s; see changelog.gz.\n\n -- %s  %s\n' \
    "$version" "$version" "$(sed -n 's/^Maintainer: //p' deploy/debian/control)" \
    "$(date -uR -d "@$SOURCE_DATE_EPOCH")" | gzip -9n >"$doc/changelog.Debian.gz"
size_kib=$(du -sk --apparent-size "$deb" | cut -f 1)
sed -e "s/@VERSION@/$version-1/" -e "s/@ARCHITECTURE@/$architecture/" -e "s/@SIZE_KIB@/$size_kib/" \
    deploy/debian/control >"$deb/DEBIAN/control"
(cd "$deb" && find etc -type f -printf '/%p\n' | sort >DEBIAN/conffiles)
(cd "$deb" && find usr -type f -exec md5sum {} + | sort -k 2 >DEBIAN/md5sums)
chmod -R u=rwX,go=rX,a-s "$deb"
# Ubuntu's default compression is zstd, which Debian 11 cannot read.
dpkg-deb --root-owner-group -Zxz --build "$deb" "$out/annulus_$version-1_$architecture.deb" >/dev/null

# The wheel with the programs. They are static, so it suits every Linux.
wheel=$stage/wheel
info=$wheel/annulus_bin-$version.dist-info
machine=${target%%-*}
install -D -t "$wheel/annulus_bin-$version.data/scripts" "$binaries"/{annulus,kvctl}
install -D -m 644 -t "$info/licenses" LICENSE "$binaries/THIRD-PARTY-NOTICES"
sed "s/@VERSION@/$version/" deploy/wheel/METADATA >"$info/METADATA"
sed "s/@MACHINE@/$machine/" deploy/wheel/WHEEL >"$info/WHEEL"
target/python/bin/python -m wheel pack --dest-dir "$out" "$wheel" >/dev/null

# The chart, under the name that `helm package` would give it.
pack deploy/helm annulus "annulus-$version.tgz"

(cd "$out" && sha256sum -- annulus* >SHA256SUMS)

# The image's build context. A new volume takes its owner from the empty directory.
rm -rf "$image"
install -d "$image/data"
install -t "$image" "$binaries"/{annulus,kvctl}
install -m 644 "$ca_bundle" "$image/ca-certificates.crt"
