# The service account lacks a permission.
faults:
- fault:
    type: refuse
    status: 403
    reason: forbidden
    message: "Required 'compute.instances.create' permission for 'projects/p/zones/z/instances/i'"
