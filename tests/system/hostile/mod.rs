//! Hostile clients: they never read, never finish, or break the rules of HTTP/2. Honest clients of
//! the same nodes must not notice.
//!
//! - [`honest`] measures honest clients before and during an attack, and judges what they saw.
//! - [`http2`] writes the frames.
//! - The other files have the attacks: those that hold [`connections`], those that send valid
//!   [`requests`], those that [`abuse`] frames, those of [`redis`] clients, and those on the
//!   [`link`] between shards. In [`long_scripts`], [`waiting`] and [`slow_clients`], the clients
//!   are honest, but far too many or too slow.
//!
//! All attacks go to loopback, and end with the measurement.

pub mod honest;
mod http2;

mod abuse;
mod connections;
mod link;
mod long_scripts;
mod redis;
mod requests;
mod slow_clients;
mod waiting;
