//! `lock --holder`: shows who holds a lock.

use bytes::Bytes;
use futures::future::join_all;
use serde_json::json;

use crate::{
    client::{Client, ClientError, Endpoint, EndpointStatus},
    cmd::{
        Failure, Printer,
        admin::status::every_node,
        output::{shown, table},
    },
};

/// Asks every node, because only one knows the holder's role and address.
pub(super) async fn show(client: &Client, printer: Printer, name: Bytes) -> Result<(), Failure> {
    let ask = async |node: &EndpointStatus| {
        node.result.as_ref().map_err(ClientError::clone)?;
        let endpoint: Endpoint = node.endpoint.parse()?;
        client.lock_holder(&endpoint, name.clone()).await
    };
    let answers = join_all(every_node(client).await?.iter().map(ask)).await;
    if let Some(Err(error)) = answers.first().filter(|_| answers.iter().all(Result::is_err)) {
        return Err(error.clone().into());
    }
    // The lock may have passed on between two answers. The later holder has the higher token.
    let holders = answers.into_iter().filter_map(|answer| answer.ok().flatten());
    let Some(holder) = holders.max_by_key(|one| (one.token, one.address.is_some())) else {
        return Err(Failure::NotFound(format!("nobody holds the lock {}", shown(&name))));
    };
    if printer.is_json() {
        return printer.json(&json!({
            "token": holder.token,
            "expires_ms": holder.expires_in.as_millis() as u64,
            "role": holder.role,
            "address": holder.address,
        }));
    }
    let mut table = table(&["TOKEN", "EXPIRES IN", "ROLE", "ADDRESS"], &["TOKEN", "EXPIRES IN"]);
    let known = |text: Option<String>| text.unwrap_or_else(|| "-".into());
    table.add_row([
        holder.token.to_string(),
        format!("{} s", holder.expires_in.as_secs()),
        known(holder.role),
        known(holder.address),
    ]);
    printer.bytes(table.to_string().as_bytes())
}
