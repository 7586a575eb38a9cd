//! The slot rule: in a spread keyspace, what must be atomic needs keys of one hash slot.
//!
//! The client's node enforces it, wherever the partitions are, so a rebalance breaks no program. In
//! other keyspaces it counts the requests that the rule would refuse, for the operator who wants to
//! spread one.

use crate::{
    error::{Rejection, Result},
    service::{Ctx, Frontend, KeyspaceName},
    state::{DEFAULT_KEYSPACE_NAME, Operation},
};

impl Frontend {
    /// Decides on a request that needs several slots at once.
    ///
    /// # Errors
    /// `refusal`, if the keyspace has the slot rule.
    pub fn allow_cross_slot(
        &self,
        keyspace: &KeyspaceName,
        request: &str,
        refusal: Rejection,
        ctx: Ctx,
    ) -> Result<()> {
        let Some(router) = self.cache.router() else { return Ok(()) };
        let name = keyspace.other().unwrap_or(DEFAULT_KEYSPACE_NAME);
        // A caller without permissions is refused later, and must not learn of the keyspace.
        let Some(id) = router.id_of(keyspace).filter(|_| self.cache.permissions().sees(name, ctx))
        else {
            return Ok(());
        };
        if router.partition_map(id).is_some_and(|map| map.has_slot_rule()) {
            return Err(refusal.into());
        }
        // Keys may be secrets, so the log has none.
        if let Some(client) = ctx.from
            && router.count_cross_slot(id)
        {
            tracing::info!(
                keyspace = name,
                request,
                %client,
                "a request needs several hash slots; a spread keyspace would refuse it"
            );
        }
        Ok(())
    }

    /// Applies the slot rule to an operation.
    pub fn check_slots(
        &self,
        keyspace: &KeyspaceName,
        operation: &Operation,
        ctx: Ctx,
    ) -> Result<()> {
        match (operation.keys().count() != 1).then(|| operation.slot()) {
            Some(Err(refusal)) => self.allow_cross_slot(keyspace, "gRPC", refusal, ctx),
            _ => Ok(()),
        }
    }
}
