//! Delivers the nodes' calls to ClickHouse. Calls and responses may be delayed or lost.

use metaflow_actors::store::Error;

use super::{
    Event, World,
    store::{Call, Request},
};

impl World {
    /// Sends a call to ClickHouse, and decides whether it and its response arrive.
    pub(super) fn send(&mut self, mut call: Call) {
        call.is_slow = matches!(call.request, Request::Rows { .. }) && self.random.percent(30);
        let is_lost = !self.nodes[call.node].may_reach_store;
        let is_down = self.store_is_down;
        if is_lost || is_down {
            let response = if is_lost {
                Error::Unknown("the request timed out".to_owned())
            } else {
                Error::Transient { code: 0, message: "the server is down".to_owned() }
            };
            self.soon(5, 400, Event::CallReturns(call, Err(response)));
            return;
        }
        let most = if self.store_is_slow { 2_500 } else { 12 };
        self.soon(1, most.min(20), Event::CallArrives(call));
    }

    pub(super) fn arrive(&mut self, call: Call) {
        if self.store_is_down {
            let error = Error::Unknown("the connection was cut".to_owned());
            self.soon(1, 50, Event::CallReturns(call, Err(error)));
            return;
        }
        self.stores[self.nodes[call.node].region].begin(&call);
        let most = if self.store_is_slow { 2_500 } else { 15 };
        if !self.is_healed && !self.is_quiet && self.random.percent(6) {
            // The connection breaks, so the node does not know whether the query was executed.
            let error = Error::Unknown("the response was lost".to_owned());
            self.soon(1, most, Event::CallReturns(call.clone(), Err(error)));
        }
        self.soon(1, most, Event::ExecuteCall(call));
    }

    pub(super) fn perform(&mut self, call: &Call) {
        let response = self.stores[self.nodes[call.node].region].perform(call);
        self.step("store executes", [call.node as u64, u64::from(response.is_ok()), 0]);
        self.soon(1, 8, Event::CallReturns(call.clone(), response));
    }
}
