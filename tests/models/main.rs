//! Model checkers, which explore every order of events under the product's own rules.
//!
//! ```sh
//! cargo test --test models lease::
//! ```

mod bootstrap;
mod lease;
mod membership;
mod shard;
mod tail;
