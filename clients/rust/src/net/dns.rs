//! A DNS client that looks up the addresses of one full name, without a cache.
//!
//! It asks the name servers in turn, each shortly after the previous one, and uses the first
//! answer. So a lost packet or a dead server costs a short delay instead of a timeout. Answers that
//! are too long for UDP are fetched over TCP.

use std::{
    fmt, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    pin::pin,
    time::Duration,
};

use futures_util::{
    StreamExt,
    future::{Either, select},
    stream::FuturesUnordered,
};
use simple_dns::{
    CLASS, Name, Packet, PacketFlag, QTYPE, Question, RCODE, TYPE, header_buffer, rdata::RData,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    time::timeout,
};

use crate::random::random;

/// The delay before the next server is asked as well.
const HEDGE_AFTER: Duration = Duration::from_millis(300);
/// The longest answer over UDP, in bytes. Servers send at most 512 bytes unless the client offers
/// more.
const MAX_UDP_BYTES: usize = 4096;
/// The length of a message's header, in bytes. The question follows it.
const HEADER_BYTES: usize = 12;

/// The name servers, and how to ask them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Servers {
    /// In the order in which they are asked.
    pub(super) addresses: Vec<SocketAddr>,
    /// How long to wait for one server.
    pub(super) timeout: Duration,
    /// How many times each server is asked.
    pub(super) attempts: usize,
    /// Ask over TCP alone.
    pub(super) over_tcp: bool,
    /// Ask for no IPv6 addresses.
    pub(super) only_ipv4: bool,
}

/// Why a lookup found no addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Failure {
    /// The name does not exist.
    NoSuchName,
    /// The name exists but has no address.
    NoAddress,
    /// No server answered in time.
    Timeout,
    /// No server could answer; the reason of the last one.
    Failed(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoSuchName => "there is no such name",
            Self::NoAddress => "the name has no address",
            Self::Timeout => "no name server answered in time",
            Self::Failed(why) => why,
        })
    }
}

/// Looks up the addresses of a name, IPv4 first.
pub(super) async fn addresses(servers: &Servers, name: &Name<'_>) -> Result<Vec<IpAddr>, Failure> {
    let v4 = pin!(ask(servers, name, TYPE::A, read));
    if servers.only_ipv4 {
        let found = v4.await?;
        return if found.is_empty() { Err(Failure::NoAddress) } else { Ok(found) };
    }
    let v6 = pin!(ask(servers, name, TYPE::AAAA, read));
    let (first, other) = match select(v4, v6).await {
        Either::Left((found, other)) => (found, Either::Left(other)),
        Either::Right((found, other)) => (found, Either::Right(other)),
    };
    // Some servers fail or stay silent for one family. Then the other one is enough.
    let second = match &first {
        Ok(found) if !found.is_empty() => {
            timeout(HEDGE_AFTER, other).await.unwrap_or(Err(Failure::Timeout))
        }
        _ => other.await,
    };
    let mut found = match (first, second) {
        (Ok(first), Ok(second)) => [first, second].concat(),
        (Ok(found), Err(_)) | (Err(_), Ok(found)) if !found.is_empty() => found,
        (Err(failure), _) | (_, Err(failure)) => return Err(failure),
    };
    found.sort_by_key(IpAddr::is_ipv6);
    if found.is_empty() { Err(Failure::NoAddress) } else { Ok(found) }
}

/// Asks for a record with the type number `kind`, and fails with [`Failure::NoSuchName`] if the
/// name does not exist.
pub(super) async fn check_exists(
    servers: &Servers,
    name: &Name<'_>,
    kind: u16,
) -> Result<(), Failure> {
    // After any other answer the name may exist, so no other server is asked.
    let read = |message: &[u8]| match header_buffer::rcode_unchecked(message) {
        RCODE::NameError => Err(Failure::NoSuchName),
        _ => Ok(()),
    };
    ask(servers, name, TYPE::Unknown(kind), read).await
}

/// Asks one question. Returns the first answer that `read` does not reject with
/// [`Failure::Failed`].
async fn ask<T>(
    servers: &Servers,
    name: &Name<'_>,
    kind: TYPE,
    read: impl Fn(&[u8]) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let Servers { addresses, timeout: patience, attempts, over_tcp, .. } = servers;
    let mut attempts = addresses.iter().cycle().take(addresses.len() * attempts);
    let mut asked = FuturesUnordered::new();
    let mut failure = Failure::Timeout;
    loop {
        // The next server is asked once one has failed, or after a short delay.
        let next = attempts.next();
        let delay = if next.is_some() { HEDGE_AFTER } else { *patience };
        asked.extend(next.map(|at| timeout(*patience, exchange(*at, name, kind, *over_tcp))));
        // The layers of the result: the hedging delay, whether any query is still in flight, the
        // server's timeout, and the I/O.
        match timeout(delay, asked.next()).await {
            Ok(Some(Ok(Ok(message)))) => match read(&message) {
                Err(Failure::Failed(why)) => failure = Failure::Failed(why),
                answer => return answer,
            },
            Ok(Some(Ok(Err(error)))) => failure = Failure::Failed(error.to_string()),
            Ok(None) => return Err(failure),
            Ok(Some(Err(_))) | Err(_) => {}
        }
    }
}

/// Sends one question to one server and returns its answer.
async fn exchange(
    server: SocketAddr,
    name: &Name<'_>,
    kind: TYPE,
    over_tcp: bool,
) -> io::Result<Vec<u8>> {
    // A new port and a random id for each question make answers hard to forge.
    let mut query = Packet::new_query(random() as u16);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions = vec![Question::new(name.clone(), QTYPE::TYPE(kind), CLASS::IN.into(), false)];
    let query = query.build_bytes_vec().map_err(io::Error::other)?;
    if over_tcp {
        return exchange_over_tcp(server, &query).await;
    }

    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(&query).await?;
    let mut buffer = vec![0; MAX_UDP_BYTES];
    loop {
        let length = socket.recv(&mut buffer).await?;
        let message = &buffer[..length];
        if !answers(message, &query) {
            continue;
        }
        if header_buffer::has_flags_unchecked(message, PacketFlag::TRUNCATION) {
            return exchange_over_tcp(server, &query).await;
        }
        buffer.truncate(length);
        return Ok(buffer);
    }
}

async fn exchange_over_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), query].concat()).await?;
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    if !answers(&message, query) {
        return Err(io::Error::other("the name server answered another question"));
    }
    Ok(message)
}

/// Whether a message answers this query: it has the same id and question, ignoring case. A server
/// that rejects a question may omit it.
fn answers(message: &[u8], query: &[u8]) -> bool {
    if message.len() < HEADER_BYTES
        || message[..2] != query[..2]
        || !header_buffer::has_flags_unchecked(message, PacketFlag::RESPONSE)
    {
        return false;
    }
    if header_buffer::questions_unchecked(message) == 0 {
        return header_buffer::rcode_unchecked(message) != RCODE::NoError;
    }
    message
        .get(HEADER_BYTES..query.len())
        .is_some_and(|question| question.eq_ignore_ascii_case(&query[HEADER_BYTES..]))
}

/// The addresses in a server's response.
fn read(message: &[u8]) -> Result<Vec<IpAddr>, Failure> {
    match header_buffer::rcode_unchecked(message) {
        RCODE::NoError => {}
        RCODE::NameError => return Err(Failure::NoSuchName),
        code => return Err(Failure::Failed(format!("the name server failed: {code:?}"))),
    }
    if header_buffer::answers_unchecked(message) == 0 {
        return Ok(Vec::new());
    }
    let packet = Packet::parse(message)
        .map_err(|error| Failure::Failed(format!("the answer is malformed: {error}")))?;
    // Do not compare names: the server follows aliases, so the addresses may belong to another
    // name.
    let address = |record: &simple_dns::ResourceRecord<'_>| match &record.rdata {
        RData::A(a) => Some(Ipv4Addr::from(a.address).into()),
        RData::AAAA(a) => Some(Ipv6Addr::from(a.address).into()),
        _ => None,
    };
    Ok(packet.answers.iter().filter_map(address).collect())
}
