//! Writes the Rust code of the protobuf files and the descriptors for gRPC reflection. `run` calls
//! it.
//!
//! The client's crate gets the messages of the client API, and the code that sends them. Nodes do
//! not use tonic's code for servers of that API.

use std::{collections::BTreeMap, error::Error, fmt::Write, fs, path::Path};

use protox::prost::Message;
use tonic_prost_build::{Builder, FileDescriptorSet, configure};

const FILES: [&str; 7] = [
    "larder/v1/cache.proto",
    "larder/v1/cluster.proto",
    "larder/v1/keyspace.proto",
    "larder/v1/lock.proto",
    "larder/v1/shard.proto",
    "larder/link/v1/link.proto",
    "larder/raft/v1/raft.proto",
];
const CLIENT: &str = "clients/rust/generated";
const SERVER: &str = "proto/generated";

fn main() -> Result<(), Box<dyn Error>> {
    let (mut public, mut peers) =
        (protox::compile(FILES, ["proto"])?, FileDescriptorSet::default());
    peers.file = public.file.extract_if(.., |file| file.package() != "larder.v1").collect();
    // gRPC reflection serves only the client API.
    fs::write(Path::new(SERVER).join("larder.v1.descriptors.bin"), public.encode_to_vec())?;
    let mut link = peers.clone();
    link.file.retain(|file| file.package() == "larder.link.v1");
    link.file.iter_mut().for_each(|file| file.source_code_info = None);
    fs::write(Path::new(SERVER).join("larder.link.v1.descriptors.bin"), link.encode_to_vec())?;
    for (out, descriptors) in [(CLIENT, &public), (SERVER, &peers)] {
        for (package, code) in unary(descriptors)? {
            fs::write(Path::new(out).join(format!("{package}.unary.rs")), code)?;
        }
    }
    write(configure().build_server(false).out_dir(CLIENT), &public)?;
    write(configure().out_dir(SERVER), &peers)
}

fn write(builder: Builder, descriptors: &FileDescriptorSet) -> Result<(), Box<dyn Error>> {
    // `proto::parts` finds the descriptor of a message by its name.
    let mut config = tonic_prost_build::Config::new();
    config.enable_type_names();
    Ok(builder.bytes(".").compile_fds_with_config(descriptors.clone(), config)?)
}

/// Implements `proto::Unary` for the requests of each package.
fn unary(descriptors: &FileDescriptorSet) -> Result<BTreeMap<&str, String>, Box<dyn Error>> {
    let mut packages = BTreeMap::<_, String>::new();
    for file in &descriptors.file {
        for service in &file.service {
            let code = packages.entry(file.package()).or_default();
            let requests = service.method.iter().map(|method| method.input_type());
            for method in &service.method {
                // `Vote` and `PreVote` have the same request.
                let shared =
                    requests.clone().filter(|name| *name == method.input_type()).count() > 1;
                if shared || method.client_streaming() || method.server_streaming() {
                    continue;
                }
                let type_of = |name: &str| name.rsplit('.').next().unwrap_or_default().to_owned();
                let (request, answer) =
                    (type_of(method.input_type()), type_of(method.output_type()));
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                writeln!(code, "impl crate::proto::Unary for {request} {{")?;
                writeln!(code, "    type Answer = {answer};")?;
                writeln!(code, "    const PATH: &'static str = \"{path}\";\n}}")?;
            }
        }
    }
    Ok(packages)
}
