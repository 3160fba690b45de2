package knob

// The variables of Mooncake's transfer engine that mooncake.engine honours. They are not in the table, because no rank reads them.
var (
	MCTransferTimeout = seconds("MC_TRANSFER_TIMEOUT", "30")
	MCBindAddress     = text("MC_TCP_BIND_ADDRESS", "")
	MCMinPort         = integer("MC_MIN_RPC_PORT", "15000", 1, 65535).or("MC_MIN_PRC_PORT")
	MCMaxPort         = integer("MC_MAX_RPC_PORT", "17000", 1, 65535).or("MC_MAX_PRC_PORT")
	MCLegacyPort      = text("MC_LEGACY_RPC_PORT_BINDING", "")
	MCHandshakePort   = integer("MC_HANDSHAKE_PORT", "12001", 1, 65535)
	MCCluster         = text("MC_METADATA_CLUSTER_ID", "")
	MCForceTCP        = text("MC_FORCE_TCP", "")
	MCProtocolVersion = integer("MC_TCP_PROTO", "2", 1, 2)
	MCLanes           = integer("MC_TCP_LANES_PER_PEER", "4", 1, 16).or("MC_TCP_MAX_CONNECTIONS_PER_PEER")
	MCLogLevel        = oneOf("MC_LOG_LEVEL", "", "debug", "info", "warn", "error", "off")
)

// The variables that mooncake.store honours.
var (
	MCStoreMinPort = integer("MC_STORE_CLIENT_MIN_PORT", "12300", 1, 65535)
	MCStoreMaxPort = integer("MC_STORE_CLIENT_MAX_PORT", "14300", 1, 65535)
	MCRPCTimeout   = integer("MC_RPC_TIMEOUT_MS", "30000", 1, 1<<30)
	MCStoreCluster = text("MC_STORE_CLUSTER_ID", "mooncake_cluster")
	MCCXLPath      = text("MC_CXL_DEV_PATH", "")
	MCCXLSize      = size("MC_CXL_DEV_SIZE", "0", 0, 1<<50)
)
