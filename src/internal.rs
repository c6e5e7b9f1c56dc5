//! Access to the private modules for serfling's own tests, benchmarks and fuzz targets. This is not
//! part of the API, and changes without notice.

#[cfg(feature = "cli")]
pub mod agent {
    pub use crate::agent::*;
}
#[cfg(feature = "client")]
pub mod client {
    pub use crate::client::commands::RpcClient;
    pub use crate::client::responses::KeyOperationResponse;
}
pub mod cluster {
    pub use crate::cluster::*;
}
pub mod model {
    pub use crate::model::*;
}
pub mod reactor {
    pub use crate::reactor::*;
}
pub mod server {
    pub use crate::server::*;
}
pub mod sim {
    pub use crate::sim::*;
}
#[cfg(feature = "cli")]
pub mod tools {
    pub use crate::tools::*;
}
pub mod util {
    pub use crate::util::*;
}
pub mod wire {
    pub use crate::wire::*;
}
