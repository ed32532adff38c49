//! Compiles the .proto files with protox, so that no protoc is needed.

use std::error::Error;
use std::path::PathBuf;

use protox::prost::Message as _;

const FILES: [&str; 14] = [
    "annulus/v1/common.proto",
    "annulus/v1/kv.proto",
    "annulus/v1/watch.proto",
    "annulus/v1/auth.proto",
    "annulus/v1/quota.proto",
    "annulus/v1/routes.proto",
    "annulus/v1/admin.proto",
    "annulus/v1/backup.proto",
    "annulus/v1/manager.proto",
    "annulus/v1/growth.proto",
    "annulus/v1/recovery.proto",
    "annulus/v1/what_if.proto",
    "annulus/v1/diagnostics.proto",
    "annulus/v1/peer.proto",
];

#[expect(clippy::disallowed_methods, reason = "a build script writes where cargo tells it to")]
fn main() -> Result<(), Box<dyn Error>> {
    for file in FILES {
        println!("cargo:rerun-if-changed={file}");
    }
    let descriptors = protox::compile(FILES, ["."])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    tonic_prost_build::configure().bytes(".").out_dir(&out).compile_fds(descriptors)?;
    let code = out.join("annulus.v1.rs");
    std::fs::write(&code, with_server_codec(&std::fs::read_to_string(&code)?))?;
    Ok(())
}

/// The generator's `codec_path` would also apply to clients and to the peer service, whose messages have other bounds.
fn with_server_codec(code: &str) -> String {
    let modules = code.split_inclusive("\npub mod ").map(|module| match module.split(' ').next() {
        Some(name) if name.ends_with("_server") && name != "peer_server" => {
            module.replace("tonic_prost::ProstCodec", "crate::codec::ServerCodec")
        }
        _ => module.to_owned(),
    });
    modules.collect()
}
