// The part of libibverbs' binary interface that this package uses, so that building needs no vendor header. TestDeclarations
// checks every line against <infiniband/verbs.h>. A structure marked "prefix" is only ever allocated by the library, fields named
// unused* stand for others of the same size, and a comment after a field is its name in the real header.
#pragma once

#include <stddef.h>
#include <stdint.h>
#include <sys/types.h>

enum {
  IBV_TRANSPORT_IB = 0,
  IBV_FORK_UNNEEDED = 2,
  IBV_PORT_ACTIVE = 4,
  IBV_EVENT_DEVICE_FATAL = 8,
  IBV_LINK_LAYER_ETHERNET = 2,
  IBV_QPF_GRH_REQUIRED = 1,
  IBV_GID_TYPE_ROCE_V2 = 2,
  IBV_MTU_256 = 1,
  IBV_MTU_4096 = 5,
  IBV_ACCESS_LOCAL_WRITE = 1 << 0,
  IBV_ACCESS_REMOTE_WRITE = 1 << 1,
  IBV_ACCESS_REMOTE_READ = 1 << 2,
  IBV_ACCESS_RELAXED_ORDERING = 1 << 20,
  IBV_QPT_RC = 2,
  IBV_QPS_INIT = 1,
  IBV_QPS_RTR = 2,
  IBV_QPS_RTS = 3,
  IBV_QP_STATE = 1 << 0,
  IBV_QP_ACCESS_FLAGS = 1 << 3,
  IBV_QP_PKEY_INDEX = 1 << 4,
  IBV_QP_PORT = 1 << 5,
  IBV_QP_AV = 1 << 7,
  IBV_QP_PATH_MTU = 1 << 8,
  IBV_QP_TIMEOUT = 1 << 9,
  IBV_QP_RETRY_CNT = 1 << 10,
  IBV_QP_RNR_RETRY = 1 << 11,
  IBV_QP_RQ_PSN = 1 << 12,
  IBV_QP_MAX_QP_RD_ATOMIC = 1 << 13,
  IBV_QP_MIN_RNR_TIMER = 1 << 15,
  IBV_QP_SQ_PSN = 1 << 16,
  IBV_QP_MAX_DEST_RD_ATOMIC = 1 << 17,
  IBV_QP_DEST_QPN = 1 << 20,
  IBV_WR_RDMA_WRITE = 0,
  IBV_WR_SEND = 2,
  IBV_WR_RDMA_READ = 4,
  IBV_SEND_SIGNALED = 1 << 1,
  IBV_SEND_INLINE = 1 << 3,
  IBV_WC_SUCCESS = 0,
  IBV_WC_WR_FLUSH_ERR = 5,
  IBV_WC_REM_ACCESS_ERR = 10,
  IBV_WC_RETRY_EXC_ERR = 12,
};

struct ibv_pd;
struct ibv_srq;
struct ibv_cq;
struct ibv_qp;
struct _compat_ibv_port_attr;

struct ibv_device { // prefix
  void* unused1[2];
  int node_type;
  int transport_type;
  char name[64];
};

struct ibv_device_attr {
  uint64_t unused1[10];
  uint64_t max_mr_size;
  uint32_t unused2[6];
  int max_qp_wr;
  int unused3[4];
  int max_cqe;
  int unused4[2];
  int max_qp_rd_atom;
  int unused5[2];
  int max_qp_init_rd_atom;
  uint8_t unused6[67];
  uint8_t phys_port_cnt;
};

struct ibv_port_attr { // prefix
  unsigned state;
  unsigned max_mtu;
  unsigned active_mtu;
  int gid_tbl_len;
  uint32_t unused1[4];
  uint16_t pkey_tbl_len;
  uint16_t lid;
  uint8_t unused2[10];
  uint8_t link_layer;
  uint8_t flags;
};

struct ibv_gid_entry {
  _Alignas(8) uint8_t gid[16];
  uint32_t gid_index;
  uint32_t port_num;
  uint32_t gid_type;
  uint32_t ndev_ifindex;
};

struct ibv_sge {
  uint64_t addr;
  uint32_t length;
  uint32_t lkey;
};

struct ibv_send_wr {
  uint64_t wr_id;
  struct ibv_send_wr* next;
  struct ibv_sge* sg_list;
  int num_sge;
  unsigned opcode;
  unsigned send_flags;
  uint32_t imm_data;
  uint64_t remote_addr; // wr.rdma.remote_addr
  uint32_t rkey; // wr.rdma.rkey
  uint64_t unused1[9];
};

struct ibv_recv_wr {
  uint64_t wr_id;
  struct ibv_recv_wr* next;
  struct ibv_sge* sg_list;
  int num_sge;
};

struct ibv_wc {
  uint64_t wr_id;
  unsigned status;
  unsigned opcode;
  uint32_t vendor_err;
  uint32_t byte_len;
  uint32_t unused1[6];
};

struct ibv_context { // prefix
  void* unused1[12];
  int (*poll_cq)(struct ibv_cq*, int, struct ibv_wc*); // ops.poll_cq
  int (*req_notify_cq)(struct ibv_cq*, int); // ops.req_notify_cq
  void* unused2[12];
  int (*post_send)(struct ibv_qp*, struct ibv_send_wr*, struct ibv_send_wr**); // ops.post_send
  int (*post_recv)(struct ibv_qp*, struct ibv_recv_wr*, struct ibv_recv_wr**); // ops.post_recv
  void* unused3[5];
  int cmd_fd;
  int async_fd;
  int num_comp_vectors;
};

struct ibv_async_event {
  void* element;
  unsigned event_type;
};

struct ibv_comp_channel { // prefix
  struct ibv_context* context;
  int fd;
};

struct ibv_mr { // prefix
  void* unused1[4];
  uint32_t handle;
  uint32_t lkey;
  uint32_t rkey;
};

struct ibv_qp { // prefix
  struct ibv_context* context;
  void* unused1[5];
  uint32_t handle;
  uint32_t qp_num;
};

struct ibv_qp_init_attr {
  void* qp_context;
  struct ibv_cq* send_cq;
  struct ibv_cq* recv_cq;
  struct ibv_srq* srq;
  uint32_t max_send_wr; // cap.max_send_wr
  uint32_t max_recv_wr; // cap.max_recv_wr
  uint32_t max_send_sge; // cap.max_send_sge
  uint32_t max_recv_sge; // cap.max_recv_sge
  uint32_t max_inline_data; // cap.max_inline_data
  unsigned qp_type;
  int sq_sig_all;
};

struct ibv_ah_attr {
  _Alignas(8) uint8_t dgid[16]; // grh.dgid
  uint32_t flow_label; // grh.flow_label
  uint8_t sgid_index; // grh.sgid_index
  uint8_t hop_limit; // grh.hop_limit
  uint8_t traffic_class; // grh.traffic_class
  uint16_t dlid;
  uint8_t sl;
  uint8_t unused1[2];
  uint8_t is_global;
  uint8_t port_num;
};

struct ibv_qp_attr {
  unsigned qp_state;
  unsigned cur_qp_state;
  unsigned path_mtu;
  uint32_t unused1[2];
  uint32_t rq_psn;
  uint32_t sq_psn;
  uint32_t dest_qp_num;
  unsigned qp_access_flags;
  uint32_t unused2[5];
  struct ibv_ah_attr ah_attr;
  struct ibv_ah_attr alt_ah_attr;
  uint16_t pkey_index;
  uint8_t unused3[4];
  uint8_t max_rd_atomic;
  uint8_t max_dest_rd_atomic;
  uint8_t min_rnr_timer;
  uint8_t port_num;
  uint8_t timeout;
  uint8_t retry_cnt;
  uint8_t rnr_retry;
  uint32_t rate_limit;
};

struct verbs_library { // functions
  int (*ibv_fork_init)(void);
  unsigned (*ibv_is_fork_initialized)(void);
  struct ibv_device** (*ibv_get_device_list)(int*);
  void (*ibv_free_device_list)(struct ibv_device**);
  struct ibv_context* (*ibv_open_device)(struct ibv_device*);
  int (*ibv_close_device)(struct ibv_context*);
  int (*ibv_get_async_event)(struct ibv_context*, struct ibv_async_event*);
  void (*ibv_ack_async_event)(struct ibv_async_event*);
  int (*ibv_query_device)(struct ibv_context*, struct ibv_device_attr*);
  int (*ibv_query_port)(struct ibv_context*, uint8_t, struct _compat_ibv_port_attr*);
  ssize_t (*_ibv_query_gid_table)(struct ibv_context*, struct ibv_gid_entry*, size_t, uint32_t, size_t);
  struct ibv_pd* (*ibv_alloc_pd)(struct ibv_context*);
  int (*ibv_dealloc_pd)(struct ibv_pd*);
  struct ibv_mr* (*ibv_reg_mr_iova2)(struct ibv_pd*, void*, size_t, uint64_t, unsigned);
  struct ibv_mr* (*ibv_reg_dmabuf_mr)(struct ibv_pd*, uint64_t, size_t, uint64_t, int, int);
  int (*ibv_dereg_mr)(struct ibv_mr*);
  struct ibv_comp_channel* (*ibv_create_comp_channel)(struct ibv_context*);
  int (*ibv_destroy_comp_channel)(struct ibv_comp_channel*);
  struct ibv_cq* (*ibv_create_cq)(struct ibv_context*, int, void*, struct ibv_comp_channel*, int);
  int (*ibv_destroy_cq)(struct ibv_cq*);
  int (*ibv_get_cq_event)(struct ibv_comp_channel*, struct ibv_cq**, void**);
  void (*ibv_ack_cq_events)(struct ibv_cq*, unsigned);
  struct ibv_qp* (*ibv_create_qp)(struct ibv_pd*, struct ibv_qp_init_attr*);
  int (*ibv_modify_qp)(struct ibv_qp*, struct ibv_qp_attr*, int);
  int (*ibv_destroy_qp)(struct ibv_qp*);
  const char* (*ibv_wc_status_str)(unsigned);
};
