"""What clients, workers and agents do alike when they call the coordinator.

- ``connection``: makes calls, repeats them, and gives their errors a type
- ``other_coordinators``: the setting with more addresses
- ``blocks``: moves a large artifact directly to or from the store
- ``transfer``: uploads and downloads ciphertext
- ``answers``: reads the custodians' answers that the coordinator passes on
- ``channel``: one end of an attested channel
"""
