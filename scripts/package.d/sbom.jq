# Converts the output of crates.jq to CycloneDX 1.5, and adds Rust's standard library and the static C libraries.
# Each line of $libraries has a Debian package's name, version and architecture, and its source's name and upstream version.

def crate:
  {type: "library", name, version, purl: "pkg:cargo/\(.name)@\(.version | @uri)"}
  # Older crates separate alternative licenses with a slash.
  + if .license then {licenses: [{expression: (.license | gsub(" */ *"; " OR "))}]} else {} end;

def standard_library:
  {type: "library", name: "rust", version: $rust, description: "Rust's standard library", purl: "pkg:generic/rust@\($rust)",
   cpe: "cpe:2.3:a:rust-lang:rust:\($rust):*:*:*:*:*:*:*", licenses: [{expression: "MIT OR Apache-2.0"}]};

def c_library:
  split(" ") as [$name, $package_version, $arch, $source, $upstream]
  | {type: "library", name: $name, version: $package_version, description: "Statically linked from Debian's build of \($source)",
     purl: "pkg:deb/debian/\($name)@\($package_version | @uri)?arch=\($arch)&distro=debian-\($debian)&upstream=\($source)"}
  + if $source == "dpdk" then {cpe: "cpe:2.3:a:dpdk:data_plane_development_kit:\($upstream):*:*:*:*:*:*:*"} else {} end;

# Scanners select the advisories for Debian packages by this component.
def distribution:
  {"bom-ref": "debian", type: "operating-system", name: "debian", version: $debian, description: "The origin of the C libraries"};

([(.[] | crate), standard_library, ($libraries | split("\n")[] | c_library)] | map({"bom-ref": .purl} + .)) as $components
| {
    bomFormat: "CycloneDX",
    specVersion: "1.5",
    version: 1,
    metadata: {
      component: {"bom-ref": "holdfast", type: "application", name: "holdfast", version: $version, licenses: [{expression: "Apache-2.0"}]}
    },
    components: ($components + [select($libraries != "") | distribution]),
    dependencies: [{ref: "holdfast", dependsOn: [$components[]."bom-ref"]}]
  }
