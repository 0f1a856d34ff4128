"""Tables as parameters: an embedding keeps its module, and its `weight` loses its storage.

`stores` has what stands behind such a tensor, and `remote` runs any operator on it. `weight` and
`gradient` have the operators that touch only a batch's rows. `steps` lets torch's optimizers push,
`parallel` averages among ranks, and `models` has the calls for users.
"""
