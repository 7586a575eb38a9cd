//! The Rust client while its token changes on disk.

use std::{fs, path::Path, sync::Arc};

use futures::TryStreamExt;
use larder::{
    client::{Client, ClientKeys, Endpoint, Options, ScanOptions},
    credentials::{KeyFiles, NodeKeys},
    net::PortTls,
};
use tonic::Code;

use super::{
    node::Node,
    ports::{self, Ports},
};

/// Writes a token for the client, and makes the node accept only that one.
fn replace_token(dir: &Path, server: &Ports, token: &str) {
    fs::write(dir.join("token"), token).unwrap();
    server.access.set_tokens(&[token.to_owned()], &[]);
}

#[tokio::test]
async fn a_new_token_is_used_without_an_error() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("keys");
    KeyFiles::make("larder").unwrap().write_new(&dir).unwrap();
    fs::remove_file(dir.join("admin-token")).unwrap();
    let keys = NodeKeys::open(&dir).unwrap();
    let config = Arc::new(move || keys.client_port());
    let tls = PortTls { config, plaintext: None, refusal: None, is_node: None };
    let server = Node::serve(ports::Options { tls: Some(tls), ..Default::default() }, None).await;
    replace_token(&dir, &server, "the-first-token-of-the-client");

    let endpoint: Endpoint = server.grpc_address.parse().unwrap();
    let keys = ClientKeys::open(&dir, ClientKeys::DEFAULT_NAME).unwrap();
    let options = Options { keys: Some(keys), discover: false, ..Options::default() };
    let client = Client::new(vec![endpoint.clone()], options).unwrap();
    client.set("a", "1").await.unwrap();
    replace_token(&dir, &server, "the-second-token-of-the-client");
    client.set("a", "2").await.unwrap();
    replace_token(&dir, &server, "the-third-token-of-the-client");
    let entries: Vec<_> = client.scan(ScanOptions::default()).try_collect().await.unwrap();
    assert_eq!(entries[0].value, "2");
    replace_token(&dir, &server, "the-fourth-token-of-the-client");
    client.status(&endpoint).await.unwrap();

    // Without a new token on disk, the refusal is the answer.
    server.access.set_tokens(&["the-token-of-another-client".to_owned()], &[]);
    let refused = client.set("a", "3").await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated, "{refused}");
    assert_eq!(client.get("a").await.unwrap_err().code(), Code::Unauthenticated);
}
