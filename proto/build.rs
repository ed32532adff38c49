//! Compiles the .proto files with protox, so that no protoc is needed.

use std::error::Error;
use std::path::PathBuf;

use protox::prost::Message as _;

const FILES: [&str; 15] = [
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
    "annulus/v1/balance.proto",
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
    std::fs::write(&code, with_our_codecs(&std::fs::read_to_string(&code)?))?;
    Ok(())
}

const PROST_CODEC: &str = "tonic_prost::ProstCodec";
const CLIENT_CALL: &str = "self.inner.unary(req, path, codec)";
const SERVER_CALL: &str = "grpc.unary(method, req)";

/// Sends unary RPCs through the module `unary`, and bounds the fields of clients' requests.
///
/// The generator's `codec_path` cannot do that, because it applies to all methods of clients and servers alike.
/// Calls that another version of the generator words differently keep their typed codecs, which only cost build time.
fn with_our_codecs(code: &str) -> String {
    let mut patched = String::new();
    for module in code.split_inclusive("\npub mod ") {
        let name = module.split(' ').next().unwrap_or_default();
        // The messages of the peer service have other bounds.
        let is_bounded = name.ends_with("_server") && name != "peer_server";
        for method in module.split_inclusive("let codec = ") {
            patched += &with_our_codec(method, is_bounded);
        }
    }
    patched
}

/// Patches the code from one method's codec up to that of the next.
fn with_our_codec(method: &str, is_bounded: bool) -> String {
    if method.contains(CLIENT_CALL) || method.contains(SERVER_CALL) {
        let decode = if is_bounded { "codec::decode_request" } else { "unary::decode" };
        let serve = format!("grpc.unary(crate::unary::Method::new(method, crate::{decode}), req)");
        method
            .replace(PROST_CODEC, "crate::unary::UnaryCodec")
            .replace(CLIENT_CALL, "crate::unary::call(&mut self.inner, req, path, codec)")
            .replace(SERVER_CALL, &serve)
    } else if is_bounded {
        method.replace(PROST_CODEC, "crate::codec::ServerCodec")
    } else {
        method.to_owned()
    }
}
